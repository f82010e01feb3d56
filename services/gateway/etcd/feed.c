#include "services/gateway/etcd/feed.h"

#include "proto/wire.h"

/* The field numbers of WatchResponse.events, Event.kv and KeyValue.mod_revision. */
#define FIELD_EVENTS       11
#define FIELD_KV           2
#define FIELD_MOD_REVISION 3

#define ARENA_CHUNK_BYTES  ((size_t)(16 * NK_KIB))

/* ---- Responses ---- */

static void send_packed(struct etcd_stream *stream, struct nk_buf *packed)
{
    atomic_fetch_add(&stream->base->backlog_bytes, (int64_t)packed->size);
    stream->keyspace->usage.watch_response_count += !stream->is_internal;
    stream->keyspace->usage.read_bytes += stream->is_internal ? 0 : packed->size;
    stream->base->response_buffer = packed;
    stream->base->changed(stream->base, nk_buf_bytes(packed));
    nk_buf_deinit(packed);
}

static void hold_response(struct etcd_stream *stream, struct nk_buf *packed)
{
    nk_put_u64(nk_buf_extend(&stream->held, 8), packed->size);
    nk_buf_append(&stream->held, nk_buf_bytes(packed));
    nk_charge_add(stream->charge, 8 + packed->size);
    stream->is_reclaimed = !nk_charge_grow(stream->charge, 0);
    nk_buf_deinit(packed);
}

void etcd_stream_drop_held(struct etcd_stream *stream)
{
    if (stream->held.size > 0) {
        nk_charge_remove(stream->charge, stream->held.size);
    }
    nk_buf_deinit(&stream->held);
}

static void send_held_responses(struct etcd_stream *stream)
{
    struct nk_reader reader = nk_reader_of(nk_buf_bytes(&stream->held));
    while (nk_reader_remaining(&reader) > 0) {
        struct nk_buf packed = {0};
        nk_buf_append(&packed, nk_read_bytes(&reader, nk_read_u64(&reader)));
        send_packed(stream, &packed);
    }
    etcd_stream_drop_held(stream);
}

/* Sends a response that has a header, followed by the packed `events`. */
static void send_with_events(struct etcd_stream *stream, const etcd_watch_response *response,
                             struct nk_bytes events)
{
    if (stream->is_reclaimed) {
        return;
    }
    if (response->header->revision > stream->sent_revision) {
        stream->sent_revision = response->header->revision;
    }
    struct nk_buf packed = {0};
    nk_buf_reserve(&packed, protobuf_c_message_get_packed_size(&response->base) + events.size);
    nk_pack(&response->base, &packed);
    nk_buf_append(&packed, events);
    if (stream->is_fragmented && response->watch_id != stream->fragmented_id) {
        hold_response(stream, &packed);
        return;
    }
    stream->is_fragmented = response->fragment;
    stream->fragmented_id = response->watch_id;
    send_packed(stream, &packed);
    if (!stream->is_fragmented) {
        send_held_responses(stream);
    }
}

void etcd_stream_send_message(struct etcd_stream *stream, const ProtobufCMessage *message)
{
    if (!stream->is_reclaimed) {
        struct nk_buf packed = {0};
        nk_pack(message, &packed);
        send_packed(stream, &packed);
    }
}

/* Returns the size of the first events that fit into a fragment, which has at least one event. */
static size_t fragment_bytes_of(struct nk_bytes events)
{
    size_t size = 0;
    size_t position = 0;
    struct wire_field field;
    while (wire_next(events, &position, &field) == NK_OK &&
           (size == 0 || position <= NK_ETCD_REQUEST_BYTES_MAX)) {
        size = position;
    }
    return size;
}

/* Returns a field of a message that this file has packed, or zeros if the field is absent. */
static struct wire_field find_field(struct nk_bytes message, uint32_t number)
{
    struct wire_field field;
    for (size_t position = 0; wire_next(message, &position, &field) == NK_OK;) {
        if (field.number == number) {
            return field;
        }
    }
    return (struct wire_field){0};
}

/* Returns the size of the first revisions that fit into `bytes_max`, or else of the first revision.
 * Stores the last of these revisions in *revision. */
static size_t batch_bytes_of(struct nk_bytes events, size_t bytes_max, int64_t *revision)
{
    size_t size = 0;
    int64_t previous = 0;
    struct wire_field event;
    for (size_t start = 0, end = 0; wire_next(events, &end, &event) == NK_OK; start = end) {
        int64_t current =
            (int64_t)find_field(find_field(event.bytes, FIELD_KV).bytes, FIELD_MOD_REVISION).value;
        if (start > 0 && current != previous) {
            size = start;
            *revision = previous;
        }
        if (size > 0 && end > bytes_max) {
            return size;
        }
        previous = current;
    }
    *revision = previous;
    return events.size;
}

/* Sends events, and returns their size. If their last revision is incomplete, the last fragment is
 * not sent. */
static size_t send_batch(struct etcd_watch *watch, etcd_header header, struct nk_bytes events,
                         bool is_complete)
{
    etcd_watch_response response = ETCD_PB(WATCH_RESPONSE__INIT);
    response.header = &header;
    response.watch_id = watch->id;
    struct nk_bytes rest = events;
    while (rest.size > 0) {
        size_t size = watch->allows_fragments ? fragment_bytes_of(rest) : rest.size;
        NK_ASSERT(size > 0);
        response.fragment = size < rest.size;
        if (!response.fragment && !is_complete) {
            break;
        }
        send_with_events(watch->stream, &response, nk_bytes_of(rest.data, size));
        rest = nk_bytes_of(rest.data + size, rest.size - size);
        watch->is_active = true;
    }
    return events.size - rest.size;
}

/* Replaces `previous` with `bytes` in the size of a stream's collected events. */
static void change_collected(struct etcd_stream *stream, size_t previous, size_t bytes)
{
    NK_ASSERT(previous <= stream->collected_bytes);
    stream->collected_bytes += bytes - previous;
    stream->keyspace->collected_bytes += bytes - previous;
}

/* Sends the first fragments of an incomplete revision, so that its size does not matter. The watch
 * must be the oversized one, which never has to read the revision again. */
static void send_fragments(struct etcd_watch *watch, etcd_header header)
{
    header.revision = watch->collected_revision;
    size_t size = send_batch(watch, header, nk_buf_bytes(&watch->events), false);
    if (size > 0) {
        watch->events.size -= size;
        memmove(watch->events.data, watch->events.data + size, watch->events.size);
        change_collected(watch->stream, size, 0);
        watch->complete_bytes = 0;
    }
}

static void free_events(struct etcd_stream *stream, struct nk_buf *events)
{
    change_collected(stream, events->size, 0);
    if (events->capacity > 0) {
        nk_charge_remove(stream->charge, events->capacity);
    }
    nk_buf_deinit(events);
}

static void append_events(struct etcd_stream *stream, struct nk_buf *events, struct nk_bytes packed)
{
    size_t capacity = events->capacity;
    nk_buf_append(events, packed);
    change_collected(stream, 0, packed.size);
    if (events->capacity > capacity) {
        nk_charge_add(stream->charge, events->capacity - capacity);
        stream->is_reclaimed |= !nk_charge_grow(stream->charge, 0);
    }
}

size_t etcd_watch_flush(struct etcd_watch *watch)
{
    struct etcd_stream *stream = watch->stream;
    etcd_header header = stream->ready_header;
    size_t ready_bytes = watch->ready_events.size;
    nk_list_remove(&watch->ready_link);
    struct nk_bytes rest = nk_buf_bytes(&watch->ready_events);
    while (rest.size > 0 && !stream->is_reclaimed) {
        size_t bytes_max = stream->base->batch_bytes_max;
        header.revision = watch->ready_revision;
        size_t size = bytes_max > 0 ? batch_bytes_of(rest, bytes_max, &header.revision) : rest.size;
        (void)send_batch(watch, header, nk_bytes_of(rest.data, size), true);
        rest = nk_bytes_of(rest.data + size, rest.size - size);
    }
    free_events(stream, &watch->ready_events);
    return ready_bytes;
}

void etcd_stream_send(struct etcd_stream *stream, const etcd_watch_response *response)
{
    send_with_events(stream, response, (struct nk_bytes){0});
}

/* Adds the collected events, whose last revision must be complete, to the ready ones. */
static void make_ready(struct etcd_watch *watch, etcd_header header)
{
    struct etcd_stream *stream = watch->stream;
    if (watch->events.size == 0) {
        return;
    }
    if (nk_list_linked(&watch->ready_link)) {
        append_events(stream, &watch->ready_events, nk_buf_bytes(&watch->events));
        free_events(stream, &watch->events);
    } else {
        nk_list_append(&stream->ready, &watch->ready_link);
        watch->ready_events = watch->events;
        watch->events = (struct nk_buf){0};
    }
    watch->ready_revision = watch->collected_revision;
    stream->ready_header = header;
}

static void clear_events(struct etcd_watch *watch)
{
    nk_list_remove(&watch->matched_link);
    if (watch->feed != NULL && watch->feed->oversized == watch) {
        watch->feed->oversized = NULL;
    }
    free_events(watch->stream, &watch->events);
    watch->collected_revision = 0;
    watch->complete_bytes = 0;
}

/* ---- Matching ---- */

/* Returns whether a watch may collect more events. A stream's own feed has reserved memory
 * for its read, and the live feed leaves the waiting for memory to that feed. */
static bool has_room(const struct etcd_watch *watch)
{
    const struct etcd_stream *stream = watch->stream;
    int64_t sent_bytes = atomic_load(&stream->base->backlog_bytes) + (int64_t)stream->held.size;
    return sent_bytes + (int64_t)stream->collected_bytes < ETCD_WINDOW_BYTES &&
           (watch->feed == &stream->catch_up ||
            nk_charge_may_add_output(
                stream->charge, (size_t)sent_bytes + stream->keyspace->collected_bytes, false));
}

/* Drops the events of the revision that the watch is collecting, which it then has to read
 * again. */
static void fall_behind(struct etcd_watch *watch)
{
    NK_ASSERT(watch->complete_bytes <= watch->events.size);
    change_collected(watch->stream, watch->events.size, watch->complete_bytes);
    watch->events.size = watch->complete_bytes;
    watch->next_revision = watch->collected_revision;
    watch->collected_revision = watch->complete_revision;
    watch->is_falling_behind = true;
    watch->feed->must_stop |= watch->feed == &watch->stream->catch_up;
}

/* Returns whether a watch that is inside a revision may exceed the window. One watch at a time may
 * do that, because the responses of two revisions cannot be interleaved. */
static bool may_exceed_window(struct etcd_watch *watch)
{
    struct etcd_feed *feed = watch->feed;
    if (feed != &watch->stream->catch_up || (feed->oversized != NULL && feed->oversized != watch)) {
        return false;
    }
    NK_ASSERT(nk_list_linked(&watch->matched_link));
    feed->oversized = watch;
    watch->exceeds_limit = !watch->allows_fragments && watch->events.size - watch->complete_bytes >
                                                           watch->stream->revision_bytes_max;
    return !watch->exceeds_limit;
}

/* A watch receives all events of a revision or none. */
static void collect_event(struct etcd_watch *watch, int64_t revision, struct nk_bytes packed)
{
    NK_ASSERT(revision >= watch->next_revision);
    struct etcd_stream *stream = watch->stream;
    if (!nk_list_linked(&watch->matched_link)) {
        nk_list_append(&watch->feed->matched, &watch->matched_link);
    }
    bool starts_revision = revision != watch->collected_revision;
    if (starts_revision) {
        watch->complete_bytes = watch->events.size;
        watch->complete_revision = watch->collected_revision;
        watch->collected_revision = revision;
    }
    if (!has_room(watch) && (starts_revision || !may_exceed_window(watch))) {
        fall_behind(watch);
        return;
    }
    append_events(stream, &watch->events, packed);
}

/* Returns whether the watch wants an event in its range. */
static bool accepts_event(const struct etcd_watch *watch, const etcd_event *event)
{
    bool is_put = event->type == MVCCPB__EVENT__EVENT_TYPE__PUT;
    return event->kv->mod_revision >= watch->next_revision &&
           !(is_put ? watch->omits_puts : watch->omits_deletions) && !watch->is_falling_behind &&
           !watch->stream->is_reclaimed;
}

static void pack_event(const etcd_event *event, bool has_prev_kv, struct nk_buf *out)
{
    etcd_event copy = *event;
    copy.prev_kv = has_prev_kv ? event->prev_kv : NULL;
    wire_add_header(out, FIELD_EVENTS, WIRE_BYTES, protobuf_c_message_get_packed_size(&copy.base));
    nk_pack(&copy.base, out);
}

/* Passes an event to its watches from feed->next_match on, and returns the work that it has done,
 * which hardly exceeds `work_max`. */
static int64_t match_event(struct etcd_feed *feed, const etcd_event *event, int64_t work_max)
{
    /* The event is packed at most once with its previous value, and once without it. */
    struct nk_buf packed[2] = {0};
    int64_t work = 0;
    while (feed->next_match != NULL && work < work_max) {
        struct etcd_watch *watch = NK_CONTAINER_OF(feed->next_match, struct etcd_watch, node);
        NK_ASSERT(watch->feed == feed);
        feed->next_match = range_index_next(&watch->node, nk_bytes_of_binary(event->kv->key));
        work += ETCD_WATCH_WORK + (int64_t)event->kv->key.len;
        if (accepts_event(watch, event)) {
            bool has_prev_kv = event->kv->mod_revision > watch->prev_kv_after;
            if (packed[has_prev_kv].size == 0) {
                pack_event(event, has_prev_kv, &packed[has_prev_kv]);
            }
            collect_event(watch, event->kv->mod_revision, nk_buf_bytes(&packed[has_prev_kv]));
            work += (int64_t)packed[has_prev_kv].size;
        }
    }
    nk_buf_deinit(&packed[0]);
    nk_buf_deinit(&packed[1]);
    return work;
}

/* Returns the event that the feed has started last. */
static const etcd_event *current_event(const struct etcd_feed *feed)
{
    return feed->response->events->events[feed->started_count - 1];
}

/* Matches events until it has set feed->batch_end, or `work` is used up. */
static void match_batch(struct etcd_feed *feed, int64_t *work)
{
    /* An incomplete revision that follows complete ones is read again, so that the cursor stays
     * inside a revision only while that revision alone exceeds a page. */
    const Norikv__Internal__V1__KeyspaceEvents *events = feed->response->events;
    int64_t end = events->next->revision;
    int64_t last_revision = end == feed->cursor.revision ? end : end - 1;
    while (feed->batch_end == 0 && *work > 0) {
        int64_t revision = feed->started_count < events->n_events
                               ? events->events[feed->started_count]->kv->mod_revision
                               : INT64_MAX;
        if (feed->next_match != NULL) {
            int64_t done = match_event(feed, current_event(feed), *work);
            feed->batch_work += done;
            *work -= done;
        } else if (revision > last_revision) {
            feed->batch_end = end;
        } else if (revision > feed->started_revision && feed->started_count > 0 &&
                   (feed->must_stop || feed->batch_work >= GATEWAY_STEP_WORK)) {
            feed->batch_end = revision;
        } else {
            feed->started_revision = revision;
            feed->started_count++;
            struct nk_bytes key = nk_bytes_of_binary(current_event(feed)->kv->key);
            feed->next_match = range_index_first(&feed->index, key);
            *work -= ETCD_WATCH_WORK;
        }
    }
}

bool etcd_feed_deliver(struct etcd_feed *feed, etcd_header header,
                       void (*matched)(struct etcd_watch *watch), int64_t *work)
{
    const keyspace_position *next = feed->response->events->next;
    do {
        match_batch(feed, work);
        if (feed->batch_end == feed->cursor.revision && next->revision == feed->cursor.revision &&
            next->event > 0) {
            feed->cursor.event = next->event;
            if (feed->oversized != NULL && feed->oversized->allows_fragments) {
                send_fragments(feed->oversized, header);
            }
            return true;
        }
        while (*work > 0 && !nk_list_empty(&feed->matched)) {
            struct etcd_watch *watch =
                NK_LIST_FIRST(struct etcd_watch, &feed->matched, matched_link);
            *work -= ETCD_WATCH_WORK + (int64_t)watch->events.size;
            make_ready(watch, header);
            clear_events(watch);
            if (watch->is_falling_behind) {
                etcd_watch_move(watch, NULL);
            }
            matched(watch);
        }
        if (*work <= 0) {
            return false;
        }
        NK_ASSERT(feed->oversized == NULL);
        feed->cursor.revision = feed->batch_end;
        feed->cursor.event = 0;
        feed->batch_end = feed->batch_work = 0;
    } while (feed->cursor.revision != next->revision && !feed->must_stop);
    return true;
}

/* ---- Feeds ---- */

void etcd_feed_init(struct etcd_feed *feed, struct etcd_keyspace *keyspace, uint64_t random_seed,
                    void (*done)(struct keyspace_call *call, const keyspace_response *response))
{
    *feed = (struct etcd_feed){
        .keyspace = keyspace,
        .call = {.done = done,
                 .keyspace = keyspace->key.name,
                 .instance = keyspace->key.instance,
                 .tenant = keyspace->tenant,
                 .waiting_charge = &keyspace->charge,
                 .arena = &feed->arena,
                 .is_persistent = true},
        .cursor = KEYSPACE_PB(POSITION__INIT),
    };
    nk_arena_init(&feed->arena, ARENA_CHUNK_BYTES, 0);
    nk_list_init(&feed->watches);
    nk_list_init(&feed->matched);
    range_index_init(&feed->index, random_seed);
}

void etcd_feed_stop(struct etcd_feed *feed)
{
    keyspace_call_cancel(&feed->call);
    gateway_step_cancel(&feed->step);
    if (feed->charged_bytes > 0) {
        nk_charge_remove(&feed->keyspace->charge, feed->charged_bytes);
    }
    nk_arena_deinit(&feed->arena);
    feed->response = NULL;
    feed->next_match = NULL;
    feed->charged_bytes = feed->started_count = 0;
    feed->batch_end = feed->batch_work = 0;
    feed->must_stop = false;
}

void etcd_feed_seek(struct etcd_feed *feed, int64_t revision)
{
    NK_ASSERT(feed->watch_count == 0);
    etcd_feed_stop(feed);
    feed->cursor.revision = revision;
    feed->cursor.event = 0;
    feed->started_revision = INT64_MIN;
    feed->reads_prev_kv = false;
}

void etcd_watch_move(struct etcd_watch *watch, struct etcd_feed *feed)
{
    if (feed != NULL) {
        NK_ASSERT(watch->feed == NULL);
        NK_ASSERT(!etcd_feed_has_passed(feed, watch->next_revision));
        NK_ASSERT(feed->reads_prev_kv || watch->prev_kv_after == INT64_MAX);
    }
    if (watch->feed != NULL) {
        if (watch->feed->next_match == &watch->node) {
            watch->feed->next_match = range_index_next(
                &watch->node, nk_bytes_of_binary(current_event(watch->feed)->kv->key));
        }
        if (!watch->is_falling_behind && watch->next_revision < watch->feed->cursor.revision) {
            watch->next_revision = watch->feed->cursor.revision;
        }
        range_index_remove(&watch->feed->index, &watch->node);
        NK_ASSERT(watch->feed->watch_count > 0);
        watch->feed->watch_count--;
    }
    clear_events(watch);
    watch->is_falling_behind = false;
    watch->feed = feed;
    nk_list_remove(&watch->link);
    nk_list_append(feed != NULL ? &feed->watches : &watch->stream->waiting, &watch->link);
    if (feed != NULL) {
        range_index_insert(&feed->index, &watch->node);
        feed->watch_count++;
    }
}

void etcd_feed_read(struct etcd_feed *feed, struct keyspace_client *client,
                    struct nk_key_range range, uint32_t wait_ms)
{
    NK_ASSERT(feed->watch_count > 0);
    Norikv__Internal__V1__KeyspaceEventsQuery query = KEYSPACE_PB(EVENTS_QUERY__INIT);
    query.start = &feed->cursor;

    /* Long bounds are truncated, which does not change their order relative to any stored key. */
    range.start.size = nk_min_size(range.start.size, NK_KEYSPACE_KEY_BYTES_MAX + 1);
    range.end.size = nk_min_size(range.end.size, NK_KEYSPACE_KEY_BYTES_MAX + 1);
    query.key = nk_binary_of(range.start);

    /* A zero byte in place of the end selects all keys from the start on. */
    bool is_open_ended = range.start.size > 0 && range.end.size == 0;
    query.range_end = nk_binary_of(is_open_ended ? nk_bytes_of("", 1) : range.end);
    query.prev_kv = feed->reads_prev_kv;
    query.wait_ms = wait_ms;
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_EVENTS);
    read.events = &query;
    keyspace_client_read(client, &feed->call, &read);
}
