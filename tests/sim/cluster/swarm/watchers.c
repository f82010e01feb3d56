/* Each data shard has a watcher, which keeps a copy of the keys of mutators.c. The watcher resumes
 * with its last token, and reads the initial state again after OUT_OF_RANGE.
 *
 * Every event must have a cause in the model. Conversely, an event implies that the watcher has
 * received the events of all acknowledged mutations with lower versions. */

#include <inttypes.h>

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "tests/sim/cluster/stream.h"
#include "tests/sim/cluster/swarm/model.h"

#define EVENT_TYPE(name) NORIKV__V1__EVENT__TYPE__##name

struct watched_copy {
    /* The version of a missing key is zero if it has had no event since the initial state. */
    struct key_reading keys[SWARM_MUTABLE_KEYS];

    /* The number of events since the initial state. */
    size_t event_count;

    /* The first mutation whose event has not been checked yet. */
    size_t unchecked;
};

struct watcher {
    struct stream stream;
    struct shard_model *model;

    /* Set once the initial state is complete, and once the current stream has caught up. */
    bool has_initial_state;
    bool synced;
    struct watched_copy copy;

    /* The versions of the events since the initial state. */
    struct position *versions;
    size_t version_capacity;

    /* The last token, and the copy at the time when it arrived. */
    struct nk_buf token;
    struct watched_copy copy_at_token;
};

/* ---- Checks ---- */

static void fail_event(const struct watcher *watcher, struct key_reading event, const char *reason)
{
    sim_fail(watcher->stream.world, SIM_CHECK_WATCH,
             "the event at %" PRIu64 ".%" PRIu64 " for key %zu of shard %u %s", event.version.term,
             event.version.index, event.key, watcher->model->shard, reason);
}

static bool is_recovery_between(const struct shard_model *model, struct position a,
                                struct position b)
{
    raft_term term = model->swarm->shards[model->shard].restart.term;
    return a.term < term && b.term >= term;
}

static bool may_have_version(const struct mutation *mutation, struct position version)
{
    return mutation->version.term == 0 || mutation->repeatable ||
           position_equals(mutation->version, version);
}

static bool has_cause(const struct watcher *watcher, Norikv__V1__Event__Type type,
                      struct key_reading event)
{
    const struct shard_model *model = watcher->model;
    const struct key_reading *before = &watcher->copy.keys[event.key];
    bool was_missing = before->value == MODEL_MISSING;
    if (type == EVENT_TYPE(PUT)) {
        const struct mutation *put = &model->mutations[event.value];
        return (may_have_version(put, event.version) &&
                (before->value != event.value || put->repeatable)) ||
               (put->importable && (was_missing || model_may_have_expired(model, before->value)));
    }
    if (type == EVENT_TYPE(EXPIRE)) {
        /* The initial state omits an expired key whose event has not been produced yet. */
        return was_missing ? before->version.term == 0
                           : model_may_have_expired(model, before->value);
    }
    bool requested = false;
    for (size_t i = 0; i < model->count; i++) {
        const struct mutation *mutation = &model->mutations[i];
        requested |= mutation->deletes && mutation->key == event.key &&
                     may_have_version(mutation, event.version);
    }
    return requested && !was_missing;
}

static bool has_received(const struct watcher *watcher, struct position version)
{
    size_t i = watcher->copy.event_count;
    while (i > 0 && position_precedes(version, watcher->versions[i - 1])) {
        i--;
    }
    return i > 0 && position_equals(version, watcher->versions[i - 1]);
}

static void check_no_event_skipped(struct watcher *watcher, struct key_reading event)
{
    const struct shard_model *model = watcher->model;
    for (size_t i = watcher->copy.unchecked; i < model->count; i++) {
        const struct mutation *mutation = &model->mutations[i];
        if (mutation->acknowledged.term == 0) {
            continue;
        }
        if (!position_precedes(mutation->acknowledged, event.version)) {
            return;
        }
        watcher->copy.unchecked = i + 1;
        if (mutation->changed && !has_received(watcher, mutation->acknowledged) &&
            !is_recovery_between(model, mutation->acknowledged, event.version)) {
            fail_event(watcher, event, "follows a mutation whose event was skipped");
        }
    }
}

static void check_event(struct watcher *watcher, Norikv__V1__Event__Type type,
                        struct key_reading event)
{
    size_t count = watcher->copy.event_count;
    struct position previous = count > 0 ? watcher->versions[count - 1] : (struct position){0};
    if (position_precedes(event.version, previous) ||
        !position_precedes(watcher->copy.keys[event.key].version, event.version)) {
        fail_event(watcher, event, "is repeated or out of order");
    } else if (count > 0 && is_recovery_between(watcher->model, previous, event.version)) {
        fail_event(watcher, event, "continues a watch from before a recovery");
    } else if (!has_cause(watcher, type, event)) {
        fail_event(watcher, event, "has no cause");
    }
    check_no_event_skipped(watcher, event);
    watcher->versions =
        nk_grow(watcher->versions, count, &watcher->version_capacity, sizeof *watcher->versions);
    watcher->versions[watcher->copy.event_count++] = event.version;
    watcher->model->swarm->coverage->counts[EVENT_WATCH_EVENT_VERIFIED]++;
}

bool watchers_have_copy(const struct swarm *swarm, uint32_t shard,
                        const struct key_reading *readings)
{
    const struct watcher *watcher = &swarm->watchers[shard];
    bool same = watcher->synced;
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        const struct key_reading *copy = &watcher->copy.keys[key];
        same &=
            copy->value == readings[key].value &&
            (copy->value == MODEL_MISSING || position_equals(copy->version, readings[key].version));
    }
    return same || !swarm_has(swarm, FEATURE_WATCHES);
}

/* ---- Streams ---- */

static void on_response(struct stream *stream, const Norikv__V1__WatchResponse *response)
{
    struct watcher *watcher = NK_CONTAINER_OF(stream, struct watcher, stream);
    for (size_t i = 0; i < response->n_events; i++) {
        const Norikv__V1__Event *message = response->events[i];
        struct key_reading event;
        if (!model_decode(watcher->model, message->kv, message->type != EVENT_TYPE(PUT), &event)) {
            return;
        }
        if (watcher->has_initial_state) {
            check_event(watcher, message->type, event);
        } else if (event.value == MODEL_MISSING) {
            event.version = (struct position){0};
        }
        watcher->copy.keys[event.key] = event;
    }
    if (response->synced && !watcher->has_initial_state) {
        watcher->has_initial_state = true;
        watcher->copy.unchecked = watcher->model->count;
    }
    watcher->synced |= response->synced;
    if (response->resume_token.len > 0) {
        nk_buf_clear(&watcher->token);
        nk_buf_append(&watcher->token, nk_bytes_of_binary(response->resume_token));
        watcher->copy_at_token = watcher->copy;
    }
}

static void on_closed(struct stream *stream, enum nk_err err)
{
    struct watcher *watcher = NK_CONTAINER_OF(stream, struct watcher, stream);
    watcher->synced = false;
    if (err == NK_OUT_OF_RANGE) {
        swarm_count(watcher->model->swarm, EVENT_WATCH_RESTARTED);
        nk_buf_clear(&watcher->token);
    }
}

static void open_stream(struct swarm *swarm, struct watcher *watcher)
{
    struct machine *via = machines_draw_running(&swarm->scenario);
    if (via == NULL) {
        return;
    }
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = nk_binary_of(nk_bytes_of_string(watcher->model->prefix));
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_RANGE;
    request.range = &range;
    request.resume_token = nk_binary_of(nk_buf_bytes(&watcher->token));
    request.send_initial_state = watcher->token.size == 0;
    watcher->has_initial_state = !request.send_initial_state;
    watcher->copy = watcher->has_initial_state ? watcher->copy_at_token : (struct watched_copy){0};
    for (size_t key = 0; request.send_initial_state && key < SWARM_MUTABLE_KEYS; key++) {
        watcher->copy.keys[key].value = MODEL_MISSING;
    }
    (void)stream_open(&watcher->stream, &via->node->processes[SIM_GATEWAY], &request);
}

void watchers_step(struct swarm *swarm)
{
    for (uint32_t shard = 0; swarm_has(swarm, FEATURE_WATCHES) && shard < swarm->total_shards;
         shard++) {
        struct watcher *watcher = &swarm->watchers[shard];
        stream_consume(&watcher->stream);
        if (watcher->stream.state == STREAM_CLOSED && swarm_chance(swarm, 3)) {
            open_stream(swarm, watcher);
        } else if (nk_prng_chance(swarm->scenario.prng, 2000)) {
            stream_close(&watcher->stream);
        }
    }
}

void watchers_open(struct swarm *swarm)
{
    swarm->watchers = nk_alloc_zero(swarm->total_shards, sizeof *swarm->watchers);
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct watcher *watcher = &swarm->watchers[shard];
        watcher->model = &swarm->models[shard];
        watcher->stream = (struct stream){
            .world = swarm->scenario.world, .received = on_response, .closed = on_closed};
    }
}

void watchers_close(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        stream_deinit(&swarm->watchers[shard].stream);
        nk_buf_deinit(&swarm->watchers[shard].token);
        nk_free(swarm->watchers[shard].versions);
    }
    nk_free(swarm->watchers);
}
