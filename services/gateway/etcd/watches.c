#include "services/gateway/etcd/watches.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/base/assert.h"
#include "common/service/copy_string.h"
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

    /* The keyspaces by name, and those that have changed since the last tick. */
    struct nk_map keyspaces;
    struct nk_list changed;

    /* The streams that have ready events, watches outside the live feed, or an unanswered progress
     * request. */
    struct nk_list pending;

    /* Set if a pending stream may be able to continue. Any thread may set it. */
    _Atomic bool has_changed;

    uint64_t next_leader_check_us;
    struct nk_gauge watch_count;
    struct nk_counter pause_count;
};

static void mark_changed(struct etcd_keyspace *keyspace)
{
    if (!nk_list_linked(&keyspace->changed_link)) {
        nk_list_append(&keyspace->owner->changed, &keyspace->changed_link);
    }
}

static void mark_pending(struct etcd_stream *stream)
{
    if (!nk_list_linked(&stream->pending_link)) {
        nk_list_append(&stream->owner->pending, &stream->pending_link);
    }
    atomic_store(&stream->owner->has_changed, true);
}

/* Adds work to the usage of a keyspace, together with the responses that have been sent. */
static void count_usage(struct etcd_keyspace *keyspace, struct usage_work work)
{
    work.read_bytes = keyspace->sent_bytes;
    work.watch_response_count = keyspace->sent_count;
    keyspace->sent_count = keyspace->sent_bytes = 0;
    usage_meter_add(keyspace->owner->options.meter, keyspace->key.name, keyspace->key.instance,
                    work);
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
    etcd_watch_move(watch, NULL);
    nk_list_remove(&watch->link);
    nk_charge_remove(stream->charge, watch->charged_bytes);
    nk_gauge_add(&stream->owner->watch_count, -1);
    count_usage(stream->keyspace, (struct usage_work){.watches = stream->is_internal ? 0 : -1});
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
        keyspace_call_cancel(&live->call);
        live->cursor.revision = revision + 1;
        live->cursor.event = 0;
        live->reads_prev_kv = false;
    }
    if (etcd_feed_has_passed(live, watch->next_revision)) {
        mark_pending(watch->stream);
        return;
    }
    if (watch->prev_kv_after != INT64_MAX && !live->reads_prev_kv) {
        keyspace_call_cancel(&live->call);
        live->reads_prev_kv = true;
    }
    etcd_watch_move(watch, live);
}

/* ---- Feeds ---- */

/* Returns whether the stream has fewer than `bytes` of unconsumed responses. If it has not, the
 * event loop is woken when it has. */
static bool await_backlog_below(struct etcd_stream *stream, int64_t bytes)
{
    atomic_store(&stream->base->awaited_backlog_bytes, bytes);
    return atomic_load(&stream->base->backlog_bytes) < bytes;
}

static void handle_fell_behind(struct etcd_watch *watch)
{
    mark_pending(watch->stream);
    if (!watch->exceeds_limit) {
        nk_counter_add(&watch->stream->owner->pause_count, 1);
        return;
    }

    /* The revision is reported as compacted, so that the client reads its keys again. */
    end_watch(watch, watch->next_revision + 1,
              "the events of one revision exceed an eighth of the gateway's budget; "
              "read the keys again, and allow fragments or raise memory.limit_bytes");
}

static void handle_match(struct etcd_watch *watch)
{
    struct etcd_stream *stream = watch->stream;
    if (watch->feed == NULL) {
        handle_fell_behind(watch);
    } else if (atomic_load(&stream->base->backlog_bytes) == 0) {
        etcd_stream_flush(stream);
    } else if (!nk_list_empty(&stream->ready)) {
        mark_pending(stream);
    }
}

static bool has_valid_events(const keyspace_response *response)
{
    const Norikv__Internal__V1__KeyspaceEvents *events = response->events;
    bool is_valid = events != NULL && events->next != NULL;
    for (size_t i = 0; is_valid && i < events->n_events; i++) {
        is_valid = events->events[i]->kv != NULL;
    }
    return is_valid;
}

/* Ends the watches whose next events are gone. The others continue at their own revisions. */
static void end_compacted_watches(struct etcd_feed *feed, int64_t compacted_revision)
{
    NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &feed->watches, link) {
        mark_pending(watch->stream);
        etcd_watch_move(watch, NULL);
        if (watch->next_revision <= feed->cursor.revision) {
            end_watch(watch, compacted_revision, "");
        }
    }
}

/* Processes the result of a feed's read, and frees the response. Returns false if the read has
 * failed with the error in feed->call. */
static bool process_read(struct etcd_keyspace *keyspace, struct etcd_feed *feed,
                         const keyspace_response *response)
{
    if (response == NULL) {
        return false;
    }
    const struct nk_clock *clock = &keyspace->owner->options.client->clock;
    uint64_t started_us = nk_mono_us(clock);
    bool is_valid = true;
    keyspace->raft_term = response->raft_term;
    if (response->error == KEYSPACE_PB(ERROR__KEYSPACE_ERROR_COMPACTED)) {
        end_compacted_watches(feed, response->compacted_revision);
    } else if (response->error == KEYSPACE_PB(ERROR__KEYSPACE_ERROR_OTHER_INSTANCE)) {
        struct etcd_error error = etcd_error_of_response(response);
        gateway_request_set_error(&feed->call.internal.request, error.err, error.text);
        is_valid = false;
    } else if (has_valid_events(response)) {
        etcd_feed_deliver(feed, response->events, header_at(keyspace, 0), handle_match);
    } else {
        keyspace_call_reject_response(&feed->call);
        is_valid = false;
    }
    nk_arena_deinit(&feed->arena);
    count_usage(keyspace, (struct usage_work){.time_us = nk_mono_us(clock) - started_us});
    atomic_store(&keyspace->owner->has_changed, true);
    return is_valid;
}

/* Reports the cursor of the live feed to the watches that have had no events for an interval. */
static void notify_idle_watches(struct etcd_keyspace *keyspace)
{
    int64_t next_revision = keyspace->live.cursor.revision;
    NK_LIST_FOR_EACH (struct etcd_watch, watch, &keyspace->live.watches, link) {
        /* A watch of a future revision is skipped, because its client would resume it too early. */
        if (watch->wants_progress && !watch->is_active && watch->next_revision <= next_revision) {
            send_progress(watch->stream, watch->id, next_revision - 1);
        }
        watch->is_active = false;
    }
}

static void handle_live_read(struct keyspace_call *call, const keyspace_response *response)
{
    struct etcd_keyspace *keyspace = NK_CONTAINER_OF(call, struct etcd_keyspace, live.call);
    const struct etcd_watches_options *options = &keyspace->owner->options;
    uint64_t now_us = nk_mono_us(&options->client->clock);
    mark_changed(keyspace);
    if (!process_read(keyspace, &keyspace->live, response)) {
        fail_streams(keyspace, call->internal.request.err, call->internal.request.text);
    } else if (now_us >= keyspace->progress_due_us) {
        keyspace->progress_due_us = now_us + options->progress_interval_us;
        notify_idle_watches(keyspace);
    }
}

/* Starts or cancels the read of the live feed. The notifications need no timer, because the leader
 * holds the read only until they are due. */
static void continue_live_feed(struct etcd_keyspace *keyspace, uint64_t now_us)
{
    struct etcd_feed *live = &keyspace->live;
    if (nk_list_empty(&live->watches)) {
        keyspace_call_cancel(&live->call);
    } else if (!live->call.is_running) {
        uint64_t wait_us =
            keyspace->progress_due_us - nk_min_u64(now_us, keyspace->progress_due_us);
        etcd_feed_read(live, keyspace->owner->options.client, (struct nk_key_range){0},
                       (uint32_t)(wait_us / NK_US_PER_MS + 1));
    }
}

static void handle_catch_up_read(struct keyspace_call *call, const keyspace_response *response)
{
    struct etcd_stream *stream = NK_CONTAINER_OF(call, struct etcd_stream, catch_up.call);
    struct etcd_feed *feed = &stream->catch_up;
    int64_t revision = response != NULL ? response->revision : 0;
    if (!process_read(stream->keyspace, feed, response)) {
        fail_stream(stream, call->internal.request.err, call->internal.request.text);
    } else if (feed->cursor.event == 0) {
        NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &feed->watches, link) {
            etcd_watch_move(watch, NULL);
            try_to_go_live(watch, revision);
        }
    }
}

/* Moves the waiting watches to the stream's own feed, which starts at the earliest of them. */
static void fill_catch_up_feed(struct etcd_stream *stream)
{
    struct etcd_feed *feed = &stream->catch_up;
    NK_ASSERT(feed->watch_count == 0);
    NK_ASSERT(!feed->call.is_running);
    feed->cursor.revision = INT64_MAX;
    feed->cursor.event = 0;
    feed->reads_prev_kv = false;
    NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &stream->waiting, link) {
        if (watch->next_revision < feed->cursor.revision) {
            feed->cursor.revision = watch->next_revision;
        }
        feed->reads_prev_kv |= watch->prev_kv_after != INT64_MAX;
        etcd_watch_move(watch, feed);
    }
}

/* A feed that has watches but no read is inside a revision, which it must complete. While it sends
 * that revision in fragments, it waits for the client. */
static void continue_catch_up(struct etcd_stream *stream)
{
    struct etcd_feed *feed = &stream->catch_up;
    if (feed->call.is_running) {
        return;
    }

    /* A read visits all waiting watches, so it must find room for more than a few responses. */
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
static bool has_future_watch(const struct etcd_stream *stream, int64_t revision)
{
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&stream->by_id, &position)) != NULL;) {
        if (((const struct etcd_watch *)entry->value)->start_revision > revision + 1) {
            return true;
        }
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
    if (stream->by_id.count == 0) {
        /* A stream without watches receives no response, as in etcd. */
        stream->progress_revision = 0;
    } else if (stream->progress_revision != 0 && revision >= stream->progress_revision &&
               revision >= stream->sent_revision) {
        stream->progress_revision = 0;

        /* Clients apply the response to all watches, so the request is ignored, as in etcd. */
        if (!has_future_watch(stream, revision)) {
            send_progress(stream, NO_WATCH_ID, revision);
        }
    }
}

static void continue_stream(struct etcd_stream *stream)
{
    if (!nk_list_empty(&stream->ready) && await_backlog_below(stream, 1)) {
        etcd_stream_flush(stream);
    }
    if (!nk_list_empty(&stream->waiting) || !nk_list_empty(&stream->catch_up.watches)) {
        continue_catch_up(stream);
        return;
    }
    if (stream->is_half_closed && stream->by_id.count == 0) {
        fail_stream(stream, NK_OK, "");
        return;
    }
    answer_progress(stream);
    if (stream->progress_revision == 0 && nk_list_empty(&stream->ready)) {
        atomic_store(&stream->base->awaited_backlog_bytes, 0);
        nk_list_remove(&stream->pending_link);
    }
}

/* ---- Keyspaces ---- */

static struct etcd_keyspace *find_or_add_keyspace(struct etcd_watches *watches,
                                                  const struct gateway_tenant *tenant)
{
    struct etcd_keyspace_key key = {.instance = tenant->keyspace_id};
    nk_copy_string(key.name, sizeof key.name, tenant->keyspace);
    struct etcd_keyspace *keyspace = nk_map_get(&watches->keyspaces, nk_bytes_of(&key, sizeof key));
    if (keyspace == NULL) {
        keyspace = nk_alloc_zero(1, sizeof *keyspace);
        keyspace->owner = watches;
        keyspace->key = key;
        nk_list_init(&keyspace->streams);
        nk_list_init(&keyspace->changed_link);
        etcd_feed_init(&keyspace->live, &keyspace->key, watches->options.random_seed,
                       handle_live_read);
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
static void update_keyspaces(struct etcd_watches *watches, uint64_t now_us)
{
    NK_LIST_FOR_EACH_SAFE (struct etcd_keyspace, keyspace, &watches->changed, changed_link) {
        nk_list_remove(&keyspace->changed_link);
        continue_live_feed(keyspace, now_us);
        if (nk_list_empty(&keyspace->streams)) {
            (void)nk_map_remove(&watches->keyspaces,
                                nk_bytes_of(&keyspace->key, sizeof keyspace->key));
            etcd_feed_deinit(&keyspace->live);
            nk_free(keyspace);
        }
    }
}

static void check_leader(struct etcd_keyspace *keyspace, uint64_t now_us)
{
    if (keyspace_client_has_leader(keyspace->owner->options.client, keyspace->key.name)) {
        keyspace->leader_seen_us = now_us;
    } else if (now_us >= keyspace->leader_seen_us + NO_LEADER_TIMEOUT_US) {
        keyspace->leader_seen_us = now_us;
        NK_LIST_FOR_EACH_SAFE (struct etcd_stream, stream, &keyspace->streams, link) {
            if (stream->base->requires_leader) {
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
    if (atomic_load(&watches->has_changed) && atomic_exchange(&watches->has_changed, false)) {
        NK_LIST_FOR_EACH_SAFE (struct etcd_stream, stream, &watches->pending, pending_link) {
            continue_stream(stream);
        }
    }
    update_keyspaces(watches, now_us);
}

bool etcd_watches_consumed(struct etcd_watches *watches, struct gateway_watch *stream, size_t size)
{
    int64_t previous = atomic_fetch_sub(&stream->backlog_bytes, (int64_t)size);
    int64_t awaited = atomic_load(&stream->awaited_backlog_bytes);
    bool has_opened = previous >= awaited && previous - (int64_t)size < awaited;
    return has_opened && !atomic_exchange(&watches->has_changed, true);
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
    return watch;
}

/* Gives a new watch its ID and adds it to its stream. Returns NULL, or the reason for a failure. */
static const char *admit_watch(struct etcd_watch *watch)
{
    struct etcd_stream *stream = watch->stream;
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
    count_usage(stream->keyspace, (struct usage_work){.watches = stream->is_internal ? 0 : 1});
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
    } else if (watch->next_revision < status->compacted_revision || watch->next_revision < 0) {
        end_watch(watch, status->compacted_revision, "");
    } else {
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
    stream->keyspace = find_or_add_keyspace(watches, &tenant);
    stream->base = base;
    stream->charge = base->caller.account != NULL ? &base->charge : NULL;
    stream->revision_bytes_max = watches->options.revision_bytes_max;
    nk_list_init(&stream->pending_link);
    nk_list_init(&stream->waiting);
    nk_list_init(&stream->ready);
    nk_map_init(&stream->by_id);
    etcd_feed_init(&stream->catch_up, &stream->keyspace->key, watches->options.random_seed,
                   handle_catch_up_read);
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
    stream->is_reclaimed = true;
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&stream->by_id, &position)) != NULL;) {
        free_watch(entry->value);
    }
    NK_ASSERT(nk_list_empty(&stream->waiting));
    NK_ASSERT(stream->collected_bytes == 0);
    etcd_stream_drop_held(stream);
    etcd_feed_deinit(&stream->catch_up);
    nk_map_deinit(&stream->by_id);
    nk_list_remove(&stream->link);
    nk_list_remove(&stream->pending_link);
    mark_changed(stream->keyspace);
    nk_free(stream);
    base->entry = NULL;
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
            reauthorize_stream(stream);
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
    nk_list_init(&watches->changed);
    nk_list_init(&watches->pending);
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
    update_keyspaces(*watches, 0);
    NK_ASSERT((*watches)->keyspaces.count == 0);
    nk_map_deinit(&(*watches)->keyspaces);
    nk_free(*watches);
    *watches = NULL;
}
