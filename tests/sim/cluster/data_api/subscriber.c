/* A subscriber maintains a copy of a range of items (items.h) from a watch, and checks every event
 * against the changes of the model. It reconnects at random and after errors, and sometimes stops
 * reading.
 *
 * With each resume token, the subscriber saves its copy, and it returns to that copy when it
 * resumes. A resumed stream is therefore checked like a continuation of the original one. */

#include <stdarg.h>

#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/items.h"
#include "tests/sim/cluster/data_api/messages.h"
#include "tests/sim/cluster/stream.h"

#define STEP_US_MAX       (100 * NK_US_PER_MS)
#define READ_PAUSE_US_MAX (2 * NK_US_PER_SEC)

/* A stream that is being read must deliver an acknowledged write or fail within this time. */
#define DELIVERY_US_MAX   (6 * NK_US_PER_SEC)

/* The longest interval between two resume tokens. */
#define TOKEN_US_MAX      (10 * NK_US_PER_SEC)

/* The time that a subscriber needs after a pause to receive its events and a new token. */
#define CATCH_UP_US       (3 * STEP_US_MAX)

/* What a subscriber knows about one item. */
struct copy_entry {
    /* The position of the last change that was received, or 0. */
    size_t received;

    /* The position from which every change must be delivered. It is set at `synced`. */
    size_t required;

    /* Set if the copy contains the value of the change at `received`. */
    bool present;

    /* The log index of the last event after `synced`. */
    uint64_t index;
};

struct copy {
    struct copy_entry entries[ITEMS_MAX];

    /* Set if the copy started with the initial state, so that it must contain every key. */
    bool complete;
};

enum subscriber_state {
    /* The stream starts without a token, and has not sent `synced`. */
    SUBSCRIBER_STARTING,

    /* The stream continues from a token, and has not sent `synced`. */
    SUBSCRIBER_RESUMING,
    SUBSCRIBER_SYNCED,
};

struct subscriber {
    struct actor actor;
    size_t number;
    struct stream stream;
    enum subscriber_state state;

    /* The watched keys. `key` is NULL unless the subscriber watches a single key. */
    struct item_range range;
    const struct item *key;
    bool keys_only;

    /* The probabilities, per step, that the subscriber reconnects and that it stops reading. */
    uint32_t reconnect_percent;
    uint32_t pause_percent;
    struct read_start opened;
    struct copy copy;

    /* The last resume token, or an empty buffer, and the copy at the time of that token. */
    struct nk_buf token;
    struct copy copy_at_token;
    uint64_t token_us;

    /* The value of data_api.history_bytes_written when the subscriber was last connected and had
     * caught up. */
    uint64_t caught_up_bytes;

    /* The subscriber does not consume responses before this time. */
    uint64_t paused_until_us;

    /* The time since which the stream has been synced, and neither of its ends has paused. */
    uint64_t flowing_since_us;
};

__attribute__((format(printf, 3, 4))) static void
fail_subscriber(const struct subscriber *subscriber, enum sim_check check, const char *format, ...)
{
    char buffer[256];
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(buffer, sizeof buffer, format, arguments);
    va_end(arguments);
    sim_fail(subscriber->actor.api->world, check, "subscriber %zu at %s: %s", subscriber->number,
             subscriber->stream.gateway->name, buffer);
}

static bool is_watched(const struct subscriber *subscriber, const struct item *item)
{
    return nk_key_range_contains(subscriber->range.bounds, item->key);
}

/* Returns the first change of an item that must be delivered but has not been, or NULL. */
static const struct change *first_undelivered(const struct subscriber *subscriber, size_t number)
{
    const struct item *item = &subscriber->actor.api->items->list[number];
    for (size_t i = subscriber->copy.entries[number].required;
         is_watched(subscriber, item) && i < item->change_count; i++) {
        if (item->changes[i].has_event) {
            return &item->changes[i];
        }
    }
    return NULL;
}

/* ---- Events ---- */

/* Checks that an event follows the earlier events of its shard. `earlier` is the copy before the
 * current response. Only the events of a sweep may be split between responses. */
static void check_log_order(struct subscriber *subscriber, const struct copy *earlier,
                            const struct item *item, const Norikv__V1__Event *event)
{
    const struct items *items = subscriber->actor.api->items;
    uint64_t index = version_of_message(event->kv->version).index;
    for (size_t i = 0; i < items->count; i++) {
        const struct item *other = &items->list[i];
        if (other->shard != item->shard) {
            continue;
        }
        if (index < subscriber->copy.entries[i].index) {
            fail_subscriber(subscriber, SIM_CHECK_WATCH,
                            "the event of %s at index %" PRIu64 " is repeated or out of order",
                            item->name, index);
        } else if (index == earlier->entries[i].index && other != item &&
                   event->type != NORIKV__V1__EVENT__TYPE__EXPIRE) {
            fail_subscriber(subscriber, SIM_CHECK_WATCH,
                            "the transaction at index %" PRIu64 " was split between responses",
                            index);
        }
    }
}

/* Checks that all changes of an item before the log index `index` have been delivered. */
static void check_no_gap(struct subscriber *subscriber, size_t number, uint64_t index)
{
    const struct change *skipped = first_undelivered(subscriber, number);
    if (skipped != NULL && skipped->version.index < index) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH,
                        "the event of %s at index %" PRIu64 " was skipped",
                        subscriber->actor.api->items->list[number].name, skipped->version.index);
    }
}

static void apply_expiration(struct subscriber *subscriber, struct item *item,
                             struct copy_entry *entry)
{
    struct data_api *api = subscriber->actor.api;
    struct change *change = &item->changes[entry->received];
    if (entry->present && subscriber->state != SUBSCRIBER_STARTING) {
        if (!change_may_have_expired(api, change)) {
            fail_subscriber(subscriber, SIM_CHECK_EXPIRE, "EXPIRE removed the live key %s",
                            item->name);
        }
        change_record_expiry(api, change);
        data_api_count(api, EVENT_WATCH_EXPIRE);
    }
    entry->present = false;
}

static void apply_change(struct subscriber *subscriber, struct item *item, struct copy_entry *entry,
                         const Norikv__V1__Event *event)
{
    bool deleted = event->type == NORIKV__V1__EVENT__TYPE__DELETE;
    size_t position = item_identify(item, event->kv, deleted, subscriber->keys_only);
    uint64_t index = version_of_message(event->kv->version).index;
    if (position == 0) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH,
                        "the event of %s at index %" PRIu64 " matches no write", item->name, index);
    } else if (position <= entry->received && subscriber->state != SUBSCRIBER_STARTING) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH,
                        "the event of %s at index %" PRIu64 " was repeated", item->name, index);
    }
    data_api_count(subscriber->actor.api, deleted ? EVENT_WATCH_DELETE : EVENT_WATCH_PUT);
    entry->received = position;
    entry->required = position + 1;
    entry->present = !deleted;
}

static void apply_event(struct subscriber *subscriber, const struct copy *earlier,
                        const Norikv__V1__Event *event)
{
    struct data_api *api = subscriber->actor.api;
    struct item *item =
        event->kv != NULL ? items_find(api->items, nk_bytes_of_binary(event->kv->key)) : NULL;
    if (item == NULL || !is_watched(subscriber, item)) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH, "an event is outside the range");
        return;
    }
    size_t number = (size_t)(item - api->items->list);
    struct copy_entry *entry = &subscriber->copy.entries[number];
    uint64_t index = version_of_message(event->kv->version).index;
    sim_trace(api->world, "event",
              message_text(api, "subscriber %zu type %d %s", subscriber->number, (int)event->type,
                           item->name),
              index);
    if (subscriber->state != SUBSCRIBER_STARTING) {
        check_log_order(subscriber, earlier, item, event);
        check_no_gap(subscriber, number, index);
        entry->index = index;
    }
    if (event->type == NORIKV__V1__EVENT__TYPE__EXPIRE) {
        apply_expiration(subscriber, item, entry);
    } else {
        apply_change(subscriber, item, entry, event);
    }
}

/* Checks the initial state, and determines the changes that the stream must deliver from now on. */
static void start_copy(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    for (size_t i = 0; i < api->items->count; i++) {
        struct item *item = &api->items->list[i];
        struct copy_entry *entry = &subscriber->copy.entries[i];
        if (entry->received == 0) {
            entry->required = item->change_count;
        }
        if (!subscriber->copy.complete || !is_watched(subscriber, item)) {
            continue;
        }

        const char *defect =
            item_check_read(api, item, subscriber->opened, entry->present ? entry->received : 0);
        if (defect != NULL) {
            fail_subscriber(subscriber, SIM_CHECK_WATCH, "in the initial state, %s %s", item->name,
                            defect);
        }
    }
}

static void handle_synced(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    sim_trace(api->world, "synced", "subscriber", subscriber->number);
    if (subscriber->state == SUBSCRIBER_SYNCED) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH, "the stream sent `synced` twice");
    } else if (subscriber->state == SUBSCRIBER_RESUMING) {
        data_api_count(api, EVENT_WATCH_RESUMED);
    } else {
        start_copy(subscriber);
        if (subscriber->copy.complete) {
            data_api_count(api, EVENT_WATCH_INITIAL_STATE);
        }
    }
    subscriber->state = SUBSCRIBER_SYNCED;
    subscriber->flowing_since_us = api->world->now_us;
}

static bool is_same_transaction(const Norikv__V1__Event *a, const Norikv__V1__Event *b)
{
    return a->type == NORIKV__V1__EVENT__TYPE__PUT && b->type == NORIKV__V1__EVENT__TYPE__PUT &&
           version_of_message(a->kv->version).index == version_of_message(b->kv->version).index;
}

static void on_response(struct stream *stream, const Norikv__V1__WatchResponse *response)
{
    struct subscriber *subscriber = NK_CONTAINER_OF(stream, struct subscriber, stream);
    struct data_api *api = stream->world->data_api;
    struct copy earlier = subscriber->copy;
    for (size_t i = 0; i < response->n_events && !api->world->failed; i++) {
        apply_event(subscriber, &earlier, response->events[i]);
        if (i > 0 && subscriber->state == SUBSCRIBER_SYNCED && !api->world->failed &&
            is_same_transaction(response->events[i - 1], response->events[i])) {
            data_api_count(api, EVENT_WATCH_TXN);
        }
    }
    if (response->synced) {
        handle_synced(subscriber);
    }
    if (response->resume_token.len > 0) {
        if (subscriber->state == SUBSCRIBER_STARTING) {
            fail_subscriber(subscriber, SIM_CHECK_WATCH, "the stream sent a token before `synced`");
        }
        nk_buf_clear(&subscriber->token);
        nk_buf_append(&subscriber->token, nk_bytes_of_binary(response->resume_token));
        subscriber->copy_at_token = subscriber->copy;
        subscriber->token_us = api->world->now_us;
    }
    if (api->world->now_us >= subscriber->paused_until_us) {
        stream_consume(stream);
    }
}

/* Checks a failure with NK_OUT_OF_RANGE in PHASE_UNWATCHED. It is allowed only for a watch that
 * resumes after half of the history has been overwritten. */
static void check_loss_is_justified(struct subscriber *subscriber)
{
    const struct data_api *api = subscriber->actor.api;
    uint64_t overwritten_bytes = unwatched_bytes_since(api, subscriber->caught_up_bytes);
    if (subscriber->state != SUBSCRIBER_RESUMING) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH,
                        "unwatched writes made a connected watch fail with OUT_OF_RANGE");
    } else if (overwritten_bytes < api->world->config.watch.history_bytes / 2) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH,
                        "a token expired although at most %" PRIu64 " bytes were overwritten",
                        overwritten_bytes);
    }
}

/* Checks that a synced stream ended with a token when a running gateway interrupted it. */
static void check_final_token(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    if (subscriber->state != SUBSCRIBER_SYNCED) {
        return;
    }
    data_api_count(api, EVENT_WATCH_FINAL_TOKEN);
    if (subscriber->token_us != api->world->now_us) {
        fail_subscriber(subscriber, SIM_CHECK_WATCH, "the stream ended without a final token");
    }
}

static void on_closed(struct stream *stream, enum nk_err err)
{
    struct subscriber *subscriber = NK_CONTAINER_OF(stream, struct subscriber, stream);
    if (err == NK_OUT_OF_RANGE) {
        if (stream->world->data_api->phase == PHASE_UNWATCHED) {
            check_loss_is_justified(subscriber);
        }
        data_api_count(stream->world->data_api, EVENT_WATCH_OUT_OF_RANGE);
        nk_buf_clear(&subscriber->token);
    } else if (err == NK_INTERRUPTED && !stream->gateway->terminating) {
        data_api_count(stream->world->data_api, EVENT_WATCH_INTERRUPTED);
        check_final_token(subscriber);
    }
}

/* ---- Steps ---- */

static void open_stream(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    if (subscriber->key != NULL) {
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
        request.key = field_of_bytes(subscriber->key->key);
    } else {
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_RANGE;
        request.range = &subscriber->range.message;
    }
    request.keys_only = subscriber->keys_only;
    if (subscriber->token.size > 0 && data_api_chance(api, 80)) {
        request.resume_token = field_of_bytes(nk_buf_bytes(&subscriber->token));
        subscriber->copy = subscriber->copy_at_token;
        subscriber->state = SUBSCRIBER_RESUMING;
    } else {
        request.send_initial_state = data_api_chance(api, 80);
        subscriber->copy = (struct copy){.complete = request.send_initial_state};
        subscriber->state = SUBSCRIBER_STARTING;
    }
    subscriber->opened = items_start_read(api);
    (void)stream_open(&subscriber->stream, workload_gateway(subscriber->stream.world->workload),
                      &request);
}

/* Fails the `stall` check if a stream neither makes progress nor fails. */
static void check_progress(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    uint64_t now_us = api->world->now_us;
    if (now_us < subscriber->paused_until_us || sim_process_paused(subscriber->stream.gateway)) {
        subscriber->flowing_since_us = now_us;
    }
    if (now_us > nk_max_u64(subscriber->flowing_since_us, subscriber->token_us) + TOKEN_US_MAX) {
        fail_subscriber(subscriber, SIM_CHECK_STALL, "no resume token arrived for ten seconds");
    }
    if (now_us <= subscriber->flowing_since_us + DELIVERY_US_MAX) {
        return;
    }
    for (size_t i = 0; i < api->items->count; i++) {
        const struct change *change = first_undelivered(subscriber, i);
        if (change != NULL && change->acknowledged_us < now_us - DELIVERY_US_MAX) {
            fail_subscriber(subscriber, SIM_CHECK_STALL,
                            "the event of %s at index %" PRIu64 " is six seconds overdue",
                            api->items->list[i].name, change->version.index);
        }
    }
}

/* Sometimes reconnects or stops reading. */
static void disturb_stream(struct subscriber *subscriber)
{
    struct data_api *api = subscriber->actor.api;
    uint64_t now_us = api->world->now_us;
    if (data_api_chance(api, subscriber->reconnect_percent)) {
        stream_close(&subscriber->stream);
    } else if (now_us >= subscriber->paused_until_us &&
               data_api_chance(api, subscriber->pause_percent)) {
        subscriber->paused_until_us = now_us + nk_prng_below(api->prng, READ_PAUSE_US_MAX);
    }
}

static void step_subscriber(struct actor *actor)
{
    struct subscriber *subscriber = (struct subscriber *)actor;
    struct data_api *api = actor->api;
    struct stream *stream = &subscriber->stream;
    if (api->phase == PHASE_DISCONNECT) {
        stream_close(stream);
        return;
    }
    actor_wake(actor, nk_prng_between(api->prng, 1, STEP_US_MAX));
    if (stream->state == STREAM_CLOSED) {
        open_stream(subscriber);
        return;
    }
    if (stream->state == STREAM_OPEN && subscriber->state == SUBSCRIBER_SYNCED) {
        check_progress(subscriber);
        if (api->world->now_us >= subscriber->paused_until_us + CATCH_UP_US) {
            subscriber->caught_up_bytes = api->history_bytes_written;
        }
    }
    if (api->world->now_us >= subscriber->paused_until_us) {
        if (stream->window_bytes != 0 && stream->unconsumed_bytes >= stream->window_bytes) {
            data_api_count(api, EVENT_WATCH_WINDOW_FULL);
            if (api->history_bytes_written - subscriber->caught_up_bytes >
                api->world->config.watch.history_bytes) {
                data_api_count(api, EVENT_WATCH_OUTLASTED_HISTORY);
            }
        }
        stream_consume(stream);
    }
    if (api->phase == PHASE_LOAD || api->phase == PHASE_UNWATCHED) {
        disturb_stream(subscriber);
    }
}

/* Returns why the copy of an item differs from the final state of the store, or NULL. In the final
 * state, every key with a short TTL has expired. */
static const char *find_difference(const struct subscriber *subscriber, size_t number)
{
    const struct item *item = &subscriber->actor.api->items->list[number];
    const struct copy_entry *entry = &subscriber->copy.entries[number];
    const struct change *last = item_last_change(item);
    if (first_undelivered(subscriber, number) != NULL) {
        return "an event of";
    }
    if (entry->present && change_has_short_ttl(&item->changes[entry->received])) {
        return "the EXPIRE event of";
    }
    bool exists = last->value != 0 && !change_has_short_ttl(last);
    bool is_current = entry->present ? exists && &item->changes[entry->received] == last
                                     : !exists || !subscriber->copy.complete;
    return is_current ? NULL : "the last change of";
}

static bool is_subscriber_done(struct actor *actor, struct nk_text *reason)
{
    const struct subscriber *subscriber = (struct subscriber *)actor;
    const struct items *items = actor->api->items;
    if (actor->api->phase != PHASE_VERIFY) {
        return actor->api->phase != PHASE_DISCONNECT || subscriber->stream.state == STREAM_CLOSED;
    }
    nk_text_printf(reason, ": subscriber %zu has not received ", subscriber->number);
    if (subscriber->stream.state != STREAM_OPEN || subscriber->state != SUBSCRIBER_SYNCED) {
        nk_text_add(reason, "`synced`");
        return false;
    }
    for (size_t i = 0; i < items->count; i++) {
        const struct item *item = &items->list[i];
        const char *difference =
            is_watched(subscriber, item) ? find_difference(subscriber, i) : NULL;
        if (difference != NULL) {
            nk_text_printf(reason, "%s %s", difference, item->name);
            return false;
        }
    }
    return true;
}

static void close_subscriber(struct actor *actor)
{
    struct subscriber *subscriber = (struct subscriber *)actor;
    stream_deinit(&subscriber->stream);
    nk_buf_deinit(&subscriber->token);
}

static const struct actor_ops subscriber_ops = {
    .name = "subscriber",
    .step = step_subscriber,
    .is_done = is_subscriber_done,
    .close = close_subscriber,
};

void subscribers_open(struct data_api *api)
{
    size_t count = nk_prng_between(api->prng, 2, 4);
    for (size_t i = 0; i < count; i++) {
        struct subscriber *subscriber =
            actor_open(api, &subscriber_ops, sizeof *subscriber, 5 * STEP_US_MAX);
        subscriber->number = i;
        subscriber->stream =
            (struct stream){.world = api->world, .received = on_response, .closed = on_closed};
        items_draw_range(api, i == 0, &subscriber->range);
        if (i > 0 && data_api_chance(api, 20)) {
            subscriber->key =
                &api->items->list[nk_prng_below(api->prng, 4) * api->items->count / 4];
            subscriber->range.bounds =
                nk_key_range_of_key(subscriber->key->key, &subscriber->range.storage);
        }
        subscriber->keys_only = data_api_chance(api, 20);
        subscriber->reconnect_percent = (uint32_t)nk_prng_below(api->prng, 3) * 4;
        if (data_api_chance(api, 40)) {
            subscriber->pause_percent = 10;
            subscriber->stream.window_bytes = nk_prng_between(api->prng, 1, 2 * NK_KIB);
        }
    }
}

void subscribers_prepare_for_unwatched(struct data_api *api)
{
    NK_LIST_FOR_EACH (struct actor, actor, &api->actors, link) {
        if (actor->ops == &subscriber_ops) {
            struct subscriber *subscriber = (struct subscriber *)actor;
            bool is_slow = subscriber->number % 2 == 0;
            nk_buf_clear(&subscriber->token);
            subscriber->reconnect_percent = is_slow ? 1 : 10;
            subscriber->pause_percent = is_slow ? 10 : 0;
            subscriber->stream.window_bytes = is_slow ? nk_prng_between(api->prng, 1, 64) : 0;
        }
    }
}

size_t subscribers_synced_at(struct data_api *api, const struct sim_process *gateway)
{
    size_t count = 0;
    NK_LIST_FOR_EACH (struct actor, actor, &api->actors, link) {
        const struct subscriber *subscriber = (const struct subscriber *)actor;
        count += actor->ops == &subscriber_ops && subscriber->stream.gateway == gateway &&
                 subscriber->stream.state == STREAM_OPEN && subscriber->state == SUBSCRIBER_SYNCED;
    }
    return count;
}
