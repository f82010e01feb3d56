#include "services/gateway/etcd/watches.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/base/assert.h"
#include "common/service/copy_string.h"
#include "common/service/mutex.h"
#include "services/gateway/etcd/feed.h"
#include "services/gateway/request/status.h"

/* The ID in a response that concerns no single watch. */
#define NO_WATCH_ID               (-1)

/* The memory of a watch's entry in etcd_stream.by_id. */
#define MAP_ENTRY_BYTES           ((size_t)128)

/* The time without a leader after which the streams that require one fail. It allows for several
 * elections, because a client lists its keys again after this error. */
#define NO_LEADER_TIMEOUT_US      (5 * NK_US_PER_SEC)
#define LEADER_CHECKS_PER_TIMEOUT 50

struct etcd_watches {
    struct etcd_watches_options options;

    /* The keyspaces by name. */
    struct nk_map keyspaces;

    /* The streams whose backlog has fallen below the awaited size. Any thread may add one. */
    struct nk_mutex woken_lock;
    struct nk_list woken;
    _Atomic bool has_woken;

    uint64_t next_leader_check_us;
    struct nk_gauge watch_count;
    struct nk_counter pause_count;
};

static void update_keyspace(struct gateway_step *step);
static void continue_stream(struct gateway_step *step);
static void continue_delivery(struct gateway_step *step);

static void schedule_step(struct etcd_keyspace *keyspace, struct gateway_step *step,
                          void (*run)(struct gateway_step *step))
{
    gateway_scheduler_add(keyspace->owner->options.client->scheduler, step, keyspace->tenant, run);
}

static void mark_changed(struct etcd_keyspace *keyspace)
{
    schedule_step(keyspace, &keyspace->update, update_keyspace);
}

static void mark_pending(struct etcd_stream *stream)
{
    schedule_step(stream->keyspace, &stream->step, continue_stream);
}

static etcd_header header_at(const struct etcd_keyspace *keyspace, int64_t revision)
{
    return keyspace_client_header(keyspace->owner->options.client, revision, keyspace->raft_term);
}

/* Sends a response without events. The caller has set its other fields. */
static void send_response(struct etcd_stream *stream, etcd_watch_response response, int64_t id,
                          int64_t revision)
{
    etcd_header header = header_at(stream->keyspace, revision);
    response.header = &header;
    response.watch_id = id;
    etcd_stream_send(stream, &response);
}

static void send_progress(struct etcd_stream *stream, int64_t id, int64_t revision)
{
    send_response(stream, (etcd_watch_response)ETCD_PB(WATCH_RESPONSE__INIT), id, revision);
}

static void fail_stream(struct etcd_stream *stream, enum nk_err err, const char *text)
{
    const struct etcd_watches_options *options = &stream->owner->options;
    struct gateway_watch *base = stream->base;
    if (base == NULL) {
        return;
    }
    nk_copy_string(base->text, sizeof base->text, text);
    if (stream->is_internal) {
        etcd_watches_remove(base);
        base->closed(base, err);
    } else {
        options->failed(options->ctx, base, err);
    }
}

static void fail_streams(struct etcd_keyspace *keyspace, enum nk_err err, const char *text)
{
    NK_LIST_FOR_EACH_SAFE (struct etcd_stream, stream, &keyspace->streams, link) {
        fail_stream(stream, err, text);
    }
}

/* Checks that the caller of a stream may read a range of the stream's keyspace. */
static enum nk_err authorize_range(const struct etcd_stream *stream, struct nk_key_range range,
                                   char out_reason[static GATEWAY_TEXT_BYTES_MAX])
{
    struct nk_text text;
    nk_text_init(&text, out_reason, GATEWAY_TEXT_BYTES_MAX);
    return gateway_authorizer_check_keyspace(stream->owner->options.authorizer,
                                             &stream->base->caller, stream->keyspace->key.name,
                                             GATEWAY_PERMISSION_KEYSPACE_READ, range, &text);
}

/* ---- Watches ---- */

/* Randomizes an ID for etcd_stream.by_id, so that a client cannot choose IDs that collide. */
static uint64_t map_key_of(const struct etcd_stream *stream, int64_t id)
{
    return (uint64_t)id ^ stream->owner->options.random_seed;
}

static struct etcd_watch *find_watch(const struct etcd_stream *stream, int64_t id)
{
    uint64_t key = map_key_of(stream, id);
    return nk_map_get(&stream->by_id, nk_map_key_u64(&key));
}

static void free_watch(struct etcd_watch *watch)
{
    struct etcd_stream *stream = watch->stream;
    uint64_t key = map_key_of(stream, watch->id);
    const void *removed = nk_map_remove(&stream->by_id, nk_map_key_u64(&key));
    NK_ASSERT(removed == watch);
    (void)etcd_watch_flush(watch);
    etcd_watch_move(watch, NULL);
    nk_list_remove(&watch->link);
    nk_list_remove(&watch->future_link);
    nk_charge_remove(stream->charge, watch->charged_bytes);
    nk_gauge_add(&stream->owner->watch_count, -1);
    stream->keyspace->usage.watches -= !stream->is_internal;
    mark_changed(stream->keyspace);
    nk_free(watch);
}

/* Ends a watch that its client has not canceled. The response must have a compact revision, because
 * etcd's Go client otherwise closes the watch's channel without an error. `reason` may be empty. */
static void end_watch(struct etcd_watch *watch, int64_t compact_revision, const char *reason)
{
    etcd_watch_response response = ETCD_PB(WATCH_RESPONSE__INIT);
    response.canceled = true;
    response.compact_revision = compact_revision != 0 ? compact_revision : -1;
    response.cancel_reason = etcd_string(reason);
    (void)etcd_watch_flush(watch);
    send_response(watch->stream, response, watch->id, 0);
    free_watch(watch);
}

/* Moves a waiting watch to the live feed, unless that feed has passed the watch's next revision.
 * `revision` is a recent revision of the keyspace, after which an idle feed starts. */
static void try_to_go_live(struct etcd_watch *watch, int64_t revision)
{
    struct etcd_keyspace *keyspace = watch->stream->keyspace;
    struct etcd_feed *live = &keyspace->live;
    mark_changed(keyspace);
    if (nk_list_empty(&live->watches)) {
        const struct etcd_watches_options *options = &keyspace->owner->options;
        keyspace->progress_due_us =
            nk_mono_us(&options->client->clock) + options->progress_interval_us;
        etcd_feed_seek(live, revision + 1);
    }
    if (etcd_feed_has_passed(live, watch->next_revision)) {
        mark_pending(watch->stream);
        return;
    }
    if (watch->prev_kv_after != INT64_MAX && !live->reads_prev_kv) {
        keyspace_call_cancel(&live->call);
        live->reads_prev_kv = true;
        live->must_stop = live->response != NULL;
    }
    etcd_watch_move(watch, live);
}

/* ---- Feeds ---- */

/* Returns whether the stream has fewer than `bytes` of unconsumed responses. If it has not, it is
 * scheduled when it has. */
static bool await_backlog_below(struct etcd_stream *stream, int64_t bytes)
{
    atomic_store(&stream->base->awaited_backlog_bytes, bytes);
    bool is_below = atomic_load(&stream->base->backlog_bytes) < bytes;
    if (is_below) {
        atomic_store(&stream->base->awaited_backlog_bytes, 0);
    }
    return is_below;
}

static void handle_match(struct etcd_watch *watch)
{
    mark_pending(watch->stream);
    if (watch->exceeds_limit) {
        /* The revision is reported as compacted, so that the client reads its keys again. */
        end_watch(watch, watch->next_revision + 1,
                  "the events of one revision exceed an eighth of the gateway's budget; "
                  "read the keys again, and allow fragments or raise memory.limit_bytes");
    } else if (watch->feed == NULL) {
        nk_counter_add(&watch->stream->owner->pause_count, 1);
    }
}

static bool has_valid_events(const keyspace_response *response)
{
    const Norikv__Internal__V1__KeyspaceEvents *events = response->events;
    bool is_valid = events != NULL && events->next != NULL && events->next->revision > 0;
    for (size_t i = 0; is_valid && i < events->n_events; i++) {
        is_valid = events->events[i]->kv != NULL;
    }
    return is_valid;
}

static bool is_compacted(const keyspace_response *response)
{
    return response->error == KEYSPACE_PB(ERROR__KEYSPACE_ERROR_COMPACTED);
}

/* Returns the number of watches that visit_watch must see after the events of a response. */
static size_t count_watches_to_visit(struct etcd_feed *feed, uint64_t now_us)
{
    struct etcd_keyspace *keyspace = feed->keyspace;
    if (is_compacted(feed->response)) {
        return feed->watch_count;
    }
    if (feed != &keyspace->live) {
        return feed->cursor.event == 0 ? feed->watch_count : 0;
    }
    if (now_us < keyspace->progress_due_us) {
        return 0;
    }
    keyspace->progress_due_us = now_us + keyspace->owner->options.progress_interval_us;
    return feed->watch_count;
}

/* Handles the first watch of a feed, and moves it to the end of the list or out of the feed. */
static void visit_watch(struct etcd_feed *feed, int64_t *work)
{
    struct etcd_watch *watch = NK_LIST_FIRST(struct etcd_watch, &feed->watches, link);
    *work -= ETCD_WATCH_WORK + (int64_t)etcd_watch_flush(watch);
    if (is_compacted(feed->response)) {
        /* The watches whose next events are not gone continue at their own revisions. */
        mark_pending(watch->stream);
        etcd_watch_move(watch, NULL);
        if (watch->next_revision <= feed->cursor.revision) {
            end_watch(watch, feed->response->compacted_revision, "");
        }
    } else if (feed != &feed->keyspace->live) {
        etcd_watch_move(watch, NULL);
        try_to_go_live(watch, feed->response->revision);
    } else {
        /* A watch that has had no events for an interval receives the cursor. A watch of a future
         * revision is skipped, because its client would resume it too early. */
        if (watch->wants_progress && !watch->is_active &&
            watch->next_revision <= feed->cursor.revision) {
            send_progress(watch->stream, watch->id, feed->cursor.revision - 1);
        }
        watch->is_active = false;
        nk_list_remove(&watch->link);
        nk_list_append(&feed->watches, &watch->link);
    }
}

/* Schedules the streams that have waited for a feed to deliver its response. */
static void finish_delivery(struct etcd_feed *feed)
{
    struct etcd_keyspace *keyspace = feed->keyspace;
    etcd_feed_stop(feed);
    if (feed != &keyspace->live) {
        mark_pending(NK_CONTAINER_OF(feed, struct etcd_stream, catch_up));
        return;
    }
    NK_LIST_FOR_EACH (struct etcd_stream, stream, &keyspace->awaiting_progress, progress_link) {
        mark_pending(stream);
    }
}

static void continue_delivery(struct gateway_step *step)
{
    struct etcd_feed *feed = NK_CONTAINER_OF(step, struct etcd_feed, step);
    struct etcd_keyspace *keyspace = feed->keyspace;
    const struct nk_clock *clock = &keyspace->owner->options.client->clock;
    uint64_t started_us = nk_mono_us(clock);
    int64_t work = GATEWAY_STEP_WORK;
    if (feed->unvisited_count == SIZE_MAX &&
        (is_compacted(feed->response) ||
         etcd_feed_deliver(feed, header_at(keyspace, 0), handle_match, &work))) {
        feed->unvisited_count = count_watches_to_visit(feed, started_us);
    }
    for (; work > 0 && feed->unvisited_count > 0 && feed->watch_count > 0;
         feed->unvisited_count--) {
        visit_watch(feed, &work);
    }
    if (work > 0) {
        finish_delivery(feed);
    } else {
        if (feed->charged_bytes == 0) {
            feed->charged_bytes = feed->arena.total_bytes;
            nk_charge_add(&keyspace->charge, feed->charged_bytes);
        }
        schedule_step(keyspace, step, continue_delivery);
    }
    keyspace->usage.time_us += nk_mono_us(clock) - started_us;
    mark_changed(keyspace);
}

static void handle_read(struct keyspace_call *call, const keyspace_response *response)
{
    struct etcd_feed *feed = NK_CONTAINER_OF(call, struct etcd_feed, call);
    struct gateway_request *request = &call->internal.request;
    if (response != NULL && response->error == KEYSPACE_PB(ERROR__KEYSPACE_ERROR_OTHER_INSTANCE)) {
        struct etcd_error error = etcd_error_of_response(response);
        gateway_request_set_error(request, error.err, error.text);
    } else if (response != NULL && !is_compacted(response) && !has_valid_events(response)) {
        keyspace_call_reject_response(call);
    } else if (response != NULL) {
        feed->keyspace->raft_term = response->raft_term;
        feed->response = response;
        feed->unvisited_count = SIZE_MAX;
        continue_delivery(&feed->step);
        return;
    }
    etcd_feed_stop(feed);
    if (feed == &feed->keyspace->live) {
        fail_streams(feed->keyspace, request->err, request->text);
    } else {
        fail_stream(NK_CONTAINER_OF(feed, struct etcd_stream, catch_up), request->err,
                    request->text);
    }
}

static bool is_busy(const struct etcd_feed *feed)
{
    return feed->call.is_running || feed->response != NULL;
}

/* Starts or cancels the read of the live feed. The notifications need no timer, because the leader
 * holds the read only until they are due. */
static void continue_live_feed(struct etcd_keyspace *keyspace)
{
    struct etcd_feed *live = &keyspace->live;
    struct keyspace_client *client = keyspace->owner->options.client;
    if (live->watch_count == 0) {
        etcd_feed_stop(live);
    } else if (!is_busy(live)) {
        uint64_t wait_us = keyspace->progress_due_us -
                           nk_min_u64(nk_mono_us(&client->clock), keyspace->progress_due_us);
        etcd_feed_read(live, client, (struct nk_key_range){0},
                       (uint32_t)(wait_us / NK_US_PER_MS + 1));
    }
}

/* Moves as many waiting watches as one step can to the stream's own feed, which starts at the
 * earliest of them. They return to the end of the list after the read. */
static void fill_catch_up_feed(struct etcd_stream *stream)
{
    struct etcd_feed *feed = &stream->catch_up;
    etcd_feed_seek(feed, INT64_MAX);
    for (int64_t work = GATEWAY_STEP_WORK; work > 0 && !nk_list_empty(&stream->waiting);) {
        struct etcd_watch *watch = NK_LIST_FIRST(struct etcd_watch, &stream->waiting, link);
        if (watch->next_revision < feed->cursor.revision) {
            feed->cursor.revision = watch->next_revision;
        }
        feed->reads_prev_kv |= watch->prev_kv_after != INT64_MAX;
        etcd_watch_move(watch, feed);
        work -= ETCD_WATCH_WORK + (int64_t)watch->node.range.start.size;
    }
}

/* A feed that has watches but no read is inside a revision, which it must complete. While it sends
 * that revision in fragments, it waits for the client. */
static void continue_catch_up(struct etcd_stream *stream)
{
    struct etcd_feed *feed = &stream->catch_up;
    if (is_busy(feed)) {
        return;
    }

    /* A read visits many watches, so it must find room for more than a few responses. */
    bool has_room = await_backlog_below(stream, ETCD_WINDOW_BYTES / 2);
    if (stream->is_fragmented && !has_room) {
        return;
    }
    if (nk_list_empty(&feed->watches) && has_room) {
        fill_catch_up_feed(stream);
    }
    if (!nk_list_empty(&feed->watches)) {
        etcd_feed_read(feed, stream->owner->options.client, range_index_span(&feed->index), 0);
    }
}

/* Returns whether a client that resumes its watches after `revision` would start one too early. */
static bool has_future_watch(struct etcd_stream *stream, int64_t revision)
{
    NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &stream->future, future_link) {
        if (watch->start_revision > revision + 1) {
            return true;
        }
        nk_list_remove(&watch->future_link);
    }
    return false;
}

/* Answers the progress request of a stream whose watches are all in the live feed. They have been
 * sent every event before the feed's cursor, so progress never precedes an event. A watch that has
 * just caught up can be ahead of the feed, and the answer then waits for the feed. */
static void answer_progress(struct etcd_stream *stream)
{
    NK_ASSERT(nk_list_empty(&stream->waiting));
    NK_ASSERT(stream->catch_up.watch_count == 0);
    int64_t revision = NK_BUG_INJECTED(progress_precedes_events)
                           ? stream->progress_revision
                           : stream->keyspace->live.cursor.revision - 1;
    bool has_watches = stream->by_id.count > 0;
    if (has_watches && (revision < stream->progress_revision || revision < stream->sent_revision)) {
        return;
    }
    stream->progress_revision = 0;
    nk_list_remove(&stream->progress_link);

    /* As in etcd, the request is ignored if the stream has no watches, or has a future watch,
     * because clients apply the response to all watches. */
    if (has_watches && !has_future_watch(stream, revision)) {
        send_progress(stream, NO_WATCH_ID, revision);
        mark_changed(stream->keyspace);
    }
}

/* Frees the watches of a removed stream, and then the stream. */
static void free_removed_stream(struct etcd_stream *stream)
{
    for (int64_t work = GATEWAY_STEP_WORK; stream->by_id.count > 0; work -= ETCD_WATCH_WORK) {
        if (work <= 0) {
            mark_pending(stream);
            return;
        }
        free_watch(nk_map_next(&stream->by_id, &stream->freed_position)->value);
    }
    NK_ASSERT(nk_list_empty(&stream->waiting));
    NK_ASSERT(stream->collected_bytes == 0);
    nk_map_deinit(&stream->by_id);
    nk_list_remove(&stream->link);
    gateway_step_cancel(&stream->step);
    mark_changed(stream->keyspace);
    nk_free(stream);
}

/* Sends the ready events, unless they may wait for the stream's earlier responses. Returns false if
 * some of them remain. */
static bool flush_stream(struct etcd_stream *stream, bool may_wait)
{
    if (nk_list_empty(&stream->ready)) {
        stream->is_flushing = false;
        return true;
    }
    if (may_wait && !stream->is_flushing && !await_backlog_below(stream, 1)) {
        return false;
    }
    for (int64_t work = GATEWAY_STEP_WORK; work > 0 && !nk_list_empty(&stream->ready);) {
        struct etcd_watch *watch = NK_LIST_FIRST(struct etcd_watch, &stream->ready, ready_link);
        work -= ETCD_WATCH_WORK + (int64_t)etcd_watch_flush(watch);
    }
    mark_changed(stream->keyspace);
    stream->is_flushing = !nk_list_empty(&stream->ready);
    if (stream->is_flushing) {
        mark_pending(stream);
    }
    return !stream->is_flushing;
}

static void continue_stream(struct gateway_step *step)
{
    struct etcd_stream *stream = NK_CONTAINER_OF(step, struct etcd_stream, step);
    if (stream->base == NULL) {
        free_removed_stream(stream);
        return;
    }
    bool is_behind = !nk_list_empty(&stream->waiting) || stream->catch_up.watch_count > 0;
    if (!flush_stream(stream, !is_behind && stream->progress_revision == 0)) {
        return;
    }
    if (is_behind) {
        continue_catch_up(stream);
    } else if (stream->is_half_closed && stream->by_id.count == 0) {
        fail_stream(stream, NK_OK, "");
    } else if (stream->progress_revision != 0) {
        answer_progress(stream);
    }
}

/* ---- Keyspaces ---- */

static struct etcd_keyspace *find_or_add_keyspace(struct etcd_watches *watches,
                                                  const struct gateway_tenant *tenant,
                                                  nk_user_id tenant_id)
{
    struct etcd_keyspace_key key = {.instance = tenant->keyspace_id};
    nk_copy_string(key.name, sizeof key.name, tenant->keyspace);
    struct etcd_keyspace *keyspace = nk_map_get(&watches->keyspaces, nk_bytes_of(&key, sizeof key));
    if (keyspace == NULL) {
        keyspace = nk_alloc_zero(1, sizeof *keyspace);
        keyspace->owner = watches;
        keyspace->key = key;
        nk_list_init(&keyspace->streams);
        nk_list_init(&keyspace->awaiting_progress);
        keyspace->tenant = tenant_id;
        nk_charge_open_shared(&keyspace->charge, watches->options.budget, tenant_id);
        etcd_feed_init(&keyspace->live, keyspace, watches->options.random_seed, handle_read);
        keyspace->leader_seen_us = nk_mono_us(&watches->options.client->clock);
        (void)nk_map_put(&watches->keyspaces, nk_bytes_of(&key, sizeof key), keyspace);
    }
    return keyspace;
}

/* Iterates like nk_map_next. */
static struct etcd_keyspace *next_keyspace(const struct etcd_watches *watches, size_t *position)
{
    const struct nk_map_entry *entry = nk_map_next(&watches->keyspaces, position);
    return entry != NULL ? entry->value : NULL;
}

/* A keyspace is freed only here, because its last stream may end inside one of its callbacks. */
static void update_keyspace(struct gateway_step *step)
{
    struct etcd_keyspace *keyspace = NK_CONTAINER_OF(step, struct etcd_keyspace, update);
    struct etcd_watches *watches = keyspace->owner;
    usage_meter_add(watches->options.meter, keyspace->key.name, keyspace->key.instance,
                    keyspace->usage);
    keyspace->usage = (struct usage_work){0};
    continue_live_feed(keyspace);
    if (nk_list_empty(&keyspace->streams)) {
        (void)nk_map_remove(&watches->keyspaces, nk_bytes_of(&keyspace->key, sizeof keyspace->key));
        nk_charge_close(&keyspace->charge);
        nk_free(keyspace);
    }
}

static void check_leader(struct etcd_keyspace *keyspace, uint64_t now_us)
{
    if (keyspace_client_has_leader(keyspace->owner->options.client, keyspace->key.name)) {
        keyspace->leader_seen_us = now_us;
    } else if (now_us >= keyspace->leader_seen_us + NO_LEADER_TIMEOUT_US) {
        keyspace->leader_seen_us = now_us;
        NK_LIST_FOR_EACH_SAFE (struct etcd_stream, stream, &keyspace->streams, link) {
            if (stream->base != NULL && stream->base->requires_leader) {
                fail_stream(stream, NK_NOT_LEADER, "the shard of the keyspace has no leader");
            }
        }
    }
}

void etcd_watches_tick(struct etcd_watches *watches, uint64_t now_us)
{
    if (now_us >= watches->next_leader_check_us) {
        watches->next_leader_check_us = now_us + NO_LEADER_TIMEOUT_US / LEADER_CHECKS_PER_TIMEOUT;
        size_t position = 0;
        for (struct etcd_keyspace *each; (each = next_keyspace(watches, &position)) != NULL;) {
            check_leader(each, now_us);
        }
    }
    if (atomic_load(&watches->has_woken)) {
        nk_mutex_lock(&watches->woken_lock);
        atomic_store(&watches->has_woken, false);
        NK_LIST_FOR_EACH_SAFE (struct gateway_watch, base, &watches->woken, woken_link) {
            nk_list_remove(&base->woken_link);
            mark_pending(base->entry);
        }
        nk_mutex_unlock(&watches->woken_lock);
    }
}

bool etcd_watches_consumed(struct etcd_watches *watches, struct gateway_watch *stream, size_t size)
{
    int64_t backlog_bytes = atomic_fetch_sub(&stream->backlog_bytes, (int64_t)size) - (int64_t)size;
    if (backlog_bytes >= atomic_load(&stream->awaited_backlog_bytes)) {
        return false;
    }

    /* A stream that has been removed meanwhile awaits nothing. */
    nk_mutex_lock(&watches->woken_lock);
    bool is_woken = atomic_exchange(&stream->awaited_backlog_bytes, 0) != 0 &&
                    !nk_list_linked(&stream->woken_link);
    if (is_woken) {
        nk_list_append(&watches->woken, &stream->woken_link);
    }
    bool is_first = is_woken && !atomic_exchange(&watches->has_woken, true);
    nk_mutex_unlock(&watches->woken_lock);
    return is_first;
}

/* ---- Requests ---- */

static struct etcd_watch *new_watch(struct etcd_stream *stream,
                                    const Etcdserverpb__WatchCreateRequest *request,
                                    const keyspace_response *status)
{
    /* An empty key stands for the smallest key. */
    struct nk_bytes key =
        request->key.len > 0 ? nk_bytes_of_binary(request->key) : nk_bytes_of("", 1);
    struct nk_bytes end = nk_bytes_of_binary(request->range_end);
    size_t size = sizeof(struct etcd_watch) + etcd_range_bytes(key, end);
    struct etcd_watch *watch = nk_alloc_zero(1, size);
    watch->stream = stream;
    watch->id = request->watch_id;
    watch->charged_bytes = size + MAP_ENTRY_BYTES;
    watch->node.range = etcd_range_copy(key, end, watch->bounds);
    watch->start_revision = request->start_revision;
    watch->next_revision =
        request->start_revision != 0 ? request->start_revision : status->revision + 1;

    /* Events of the compacted revision have no previous values, because those values are no longer
     * part of the history. */
    watch->prev_kv_after = request->prev_kv ? status->compacted_revision : INT64_MAX;
    watch->allows_fragments = request->fragment;
    watch->wants_progress = request->progress_notify;
    for (size_t i = 0; i < request->n_filters; i++) {
        watch->omits_puts |=
            request->filters[i] == ETCD_PB(WATCH_CREATE_REQUEST__FILTER_TYPE__NOPUT);
        watch->omits_deletions |=
            request->filters[i] == ETCD_PB(WATCH_CREATE_REQUEST__FILTER_TYPE__NODELETE);
    }
    nk_list_init(&watch->link);
    nk_list_init(&watch->matched_link);
    nk_list_init(&watch->ready_link);
    nk_list_init(&watch->future_link);
    return watch;
}

/* Gives a new watch its ID and adds it to its stream. Returns NULL, or the reason for a failure. */
static const char *admit_watch(struct etcd_watch *watch)
{
    struct etcd_stream *stream = watch->stream;
    if (watch->start_revision < 0) {
        return ETCD_COMPACTED_TEXT;
    }
    if (authorize_range(stream, watch->node.range, (char[GATEWAY_TEXT_BYTES_MAX]){0}) != NK_OK) {
        return "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    }
    if (nk_key_range_is_empty(watch->node.range)) {
        return "mvcc: watcher range is empty";
    }
    if (watch->id != 0 && find_watch(stream, watch->id) != NULL) {
        return "mvcc: duplicate watch ID provided on the WatchStream";
    }
    if (!nk_charge_grow(stream->charge, watch->charged_bytes)) {
        return ETCD_OVERLOADED.text;
    }
    if (watch->id == 0) {
        do {
            watch->id = stream->next_id++;
        } while (find_watch(stream, watch->id) != NULL);
    }
    uint64_t key = map_key_of(stream, watch->id);
    const void *replaced = nk_map_put(&stream->by_id, nk_map_key_u64(&key), watch);
    NK_ASSERT(replaced == NULL);
    nk_gauge_add(&stream->owner->watch_count, 1);
    stream->keyspace->usage.watches += !stream->is_internal;
    etcd_watch_move(watch, NULL);
    return NULL;
}

static void create_watch(struct etcd_stream *stream,
                         const Etcdserverpb__WatchCreateRequest *request,
                         const keyspace_response *status)
{
    struct etcd_watch *watch = new_watch(stream, request, status);
    const char *reason = admit_watch(watch);
    etcd_watch_response response = ETCD_PB(WATCH_RESPONSE__INIT);
    response.created = true;
    response.canceled = reason != NULL;
    response.cancel_reason = etcd_string(reason != NULL ? reason : "");
    send_response(stream, response, reason != NULL ? NO_WATCH_ID : watch->id, status->revision);
    if (reason != NULL) {
        nk_free(watch);
    } else if (watch->next_revision < status->compacted_revision) {
        end_watch(watch, status->compacted_revision, "");
    } else {
        if (watch->start_revision > status->revision + 1) {
            nk_list_append(&stream->future, &watch->future_link);
        }
        try_to_go_live(watch, status->revision);
    }
}

static void cancel_watch(struct etcd_stream *stream, int64_t id, int64_t revision)
{
    struct etcd_watch *watch = find_watch(stream, id);
    if (watch != NULL) {
        free_watch(watch);
        etcd_watch_response response = ETCD_PB(WATCH_RESPONSE__INIT);
        response.canceled = true;
        send_response(stream, response, id, revision);
    }
}

void etcd_watches_execute(struct gateway_watch *base, const etcd_watch_request *request,
                          const keyspace_response *status)
{
    struct etcd_stream *stream = base->entry;
    if (stream == NULL) {
        return;
    }
    stream->keyspace->raft_term = status->raft_term;
    switch (request->request_union_case) {
    case ETCD_PB(WATCH_REQUEST__REQUEST_UNION_CREATE_REQUEST):
        create_watch(stream, request->create_request, status);
        break;
    case ETCD_PB(WATCH_REQUEST__REQUEST_UNION_CANCEL_REQUEST):
        cancel_watch(stream, request->cancel_request->watch_id, status->revision);
        break;
    case ETCD_PB(WATCH_REQUEST__REQUEST_UNION_PROGRESS_REQUEST):
        stream->progress_revision = status->revision;
        nk_list_remove(&stream->progress_link);
        nk_list_append(&stream->keyspace->awaiting_progress, &stream->progress_link);
        break;
    default:
        /* An unknown request is ignored, as in etcd. */
        break;
    }
    mark_pending(stream);
}

void etcd_watches_half_close(struct gateway_watch *base)
{
    struct etcd_stream *stream = base->entry;
    if (stream != NULL) {
        stream->is_half_closed = true;
        mark_pending(stream);
    }
}

/* ---- Streams ---- */

enum nk_err etcd_watches_add(struct etcd_watches *watches, struct gateway_watch *base)
{
    struct nk_text text;
    nk_text_init(&text, base->text, sizeof base->text);
    struct gateway_tenant tenant;
    enum nk_err err = gateway_authorizer_select_keyspace(
        watches->options.authorizer, &base->caller, GATEWAY_PERMISSION_KEYSPACE, &tenant, &text);
    if (err != NK_OK) {
        return err;
    }
    struct etcd_stream *stream = nk_alloc_zero(1, sizeof *stream);
    stream->owner = watches;
    stream->keyspace = find_or_add_keyspace(watches, &tenant, base->caller.tenant);
    stream->base = base;
    stream->charge = base->caller.account != NULL ? &base->charge : NULL;
    stream->revision_bytes_max = watches->options.revision_bytes_max;
    nk_list_init(&base->woken_link);
    nk_list_init(&stream->progress_link);
    nk_list_init(&stream->future);
    nk_list_init(&stream->waiting);
    nk_list_init(&stream->ready);
    nk_map_init(&stream->by_id);
    etcd_feed_init(&stream->catch_up, stream->keyspace, watches->options.random_seed, handle_read);
    stream->catch_up.call.charge = stream->charge;
    nk_list_append(&stream->keyspace->streams, &stream->link);
    base->entry = stream;
    return NK_OK;
}

enum nk_err etcd_watches_add_internal(struct etcd_watches *watches, struct gateway_watch *base,
                                      struct nk_charge *charge)
{
    enum nk_err err = etcd_watches_add(watches, base);
    if (err == NK_OK) {
        struct etcd_stream *stream = base->entry;
        stream->is_internal = true;
        stream->charge = stream->catch_up.call.charge = charge;
    }
    return err;
}

void etcd_watches_send(struct gateway_watch *base, const ProtobufCMessage *response)
{
    if (base->entry != NULL) {
        etcd_stream_send_message(base->entry, response);
    }
}

static_assert(sizeof(struct etcd_stream) < GATEWAY_WATCH_BYTES,
              "the fixed cost must cover a stream");

void etcd_watches_remove(struct gateway_watch *base)
{
    struct etcd_stream *stream = base->entry;
    if (stream == NULL) {
        return;
    }
    nk_mutex_lock(&stream->owner->woken_lock);
    atomic_store(&base->awaited_backlog_bytes, 0);
    nk_list_remove(&base->woken_link);
    nk_mutex_unlock(&stream->owner->woken_lock);
    base->entry = NULL;
    stream->base = NULL;
    stream->is_reclaimed = true;
    nk_list_remove(&stream->progress_link);
    etcd_stream_drop_held(stream);
    etcd_feed_stop(&stream->catch_up);

    /* Only the stream of a frontend can have so many watches that it outlives this call. Its charge
     * is closed as a whole. */
    if (stream->by_id.count > GATEWAY_STEP_WORK / ETCD_WATCH_WORK) {
        stream->charge = NULL;
    }
    free_removed_stream(stream);
}

/* The first check has an empty range, and so concerns only the keyspace. */
static void reauthorize_stream(struct etcd_stream *stream)
{
    char reason[GATEWAY_TEXT_BYTES_MAX];
    const struct nk_bytes any_key = nk_bytes_of("", 1);
    enum nk_err err = authorize_range(stream, (struct nk_key_range){any_key, any_key}, reason);
    size_t position = 0;
    struct nk_map_entry *entry;
    while (err == NK_OK && (entry = nk_map_next(&stream->by_id, &position)) != NULL) {
        err = authorize_range(stream, ((struct etcd_watch *)entry->value)->node.range, reason);
    }
    if (err != NK_OK) {
        fail_stream(stream, err, reason);
    }
}

void etcd_watches_reauthorize(struct etcd_watches *watches)
{
    size_t position = 0;
    for (struct etcd_keyspace *each; (each = next_keyspace(watches, &position)) != NULL;) {
        NK_LIST_FOR_EACH_SAFE (struct etcd_stream, stream, &each->streams, link) {
            if (stream->base != NULL) {
                reauthorize_stream(stream);
            }
        }
    }
}

void etcd_watches_fail_all(struct etcd_watches *watches, enum nk_err err, const char *text)
{
    size_t position = 0;
    for (struct etcd_keyspace *each; (each = next_keyspace(watches, &position)) != NULL;) {
        fail_streams(each, err, text);
    }
}

void etcd_watches_open(const struct etcd_watches_options *options,
                       struct etcd_watches **out_watches)
{
    struct etcd_watches *watches = nk_alloc_zero(1, sizeof *watches);
    watches->options = *options;
    nk_map_init(&watches->keyspaces);
    nk_mutex_init(&watches->woken_lock);
    nk_list_init(&watches->woken);
    nk_registry_gauge(options->metrics, "gateway_etcd_watches",
                      "Number of open watches of the etcd API.", &watches->watch_count);
    nk_registry_counter(options->metrics, "gateway_etcd_watches_paused_total",
                        "Total number of times that a watch of the etcd API was paused because its "
                        "client was slow or the budget was exhausted.",
                        &watches->pause_count);
    *out_watches = watches;
}

void etcd_watches_close(struct etcd_watches **watches)
{
    NK_ASSERT((*watches)->keyspaces.count == 0);
    nk_map_deinit(&(*watches)->keyspaces);
    nk_mutex_deinit(&(*watches)->woken_lock);
    nk_free(*watches);
    *watches = NULL;
}
