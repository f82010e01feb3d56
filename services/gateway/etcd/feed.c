#include "services/gateway/etcd/feed.h"

#include "proto/wire.h"

/* The field numbers of WatchResponse.events, Event.kv and KeyValue.mod_revision. */
#define FIELD_EVENTS       11
#define FIELD_KV           2
#define FIELD_MOD_REVISION 3

/* The limit on the number of events in one response times the number of watches. Every event may
 * match every watch, and the limit keeps the event loop from stalling for more than about 30 ms. */
#define MATCHES_MAX        ((size_t)1 << 21)

/* The limit on the events that a feed copies for all of its watches before it sends them, which
 * takes about as long. No further revision is started after half of it, and the watches that a
 * single revision takes beyond it read that revision again with their own streams. */
#define COPIED_BYTES_MAX   ((size_t)(16 * NK_MIB))

#define ARENA_CHUNK_BYTES  ((size_t)(16 * NK_KIB))

/* ---- Responses ---- */

static void send_packed(struct etcd_stream *stream, struct nk_buf *packed)
{
    atomic_fetch_add(&stream->base->backlog_bytes, (int64_t)packed->size);
    stream->keyspace->sent_count += !stream->is_internal;
    stream->keyspace->sent_bytes += stream->is_internal ? 0 : packed->size;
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

/* Sends the first fragments of an incomplete revision, so that its size does not matter. The watch
 * must be the oversized one, which never has to read the revision again. */
static void send_fragments(struct etcd_watch *watch, etcd_header header)
{
    header.revision = watch->collected_revision;
    size_t size = send_batch(watch, header, nk_buf_bytes(&watch->events), false);
    if (size > 0) {
        watch->events.size -= size;
        memmove(watch->events.data, watch->events.data + size, watch->events.size);
        watch->stream->collected_bytes -= size;
        watch->complete_bytes = 0;
    }
}

static void free_events(struct etcd_stream *stream, struct nk_buf *events)
{
    NK_ASSERT(events->size <= stream->collected_bytes);
    stream->collected_bytes -= events->size;
    if (events->capacity > 0) {
        nk_charge_remove(stream->charge, events->capacity);
    }
    nk_buf_deinit(events);
}

static void append_events(struct etcd_stream *stream, struct nk_buf *events, struct nk_bytes packed)
{
    size_t capacity = events->capacity;
    nk_buf_append(events, packed);
    stream->collected_bytes += packed.size;
    if (events->capacity > capacity) {
        nk_charge_add(stream->charge, events->capacity - capacity);
        stream->is_reclaimed |= !nk_charge_grow(stream->charge, 0);
    }
}

void etcd_stream_flush(struct etcd_stream *stream)
{
    size_t bytes_max = stream->base->batch_bytes_max;
    etcd_header header = stream->ready_header;
    NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &stream->ready, ready_link) {
        nk_list_remove(&watch->ready_link);
        for (struct nk_bytes rest = nk_buf_bytes(&watch->ready_events); rest.size > 0;) {
            header.revision = watch->ready_revision;
            size_t size =
                bytes_max > 0 ? batch_bytes_of(rest, bytes_max, &header.revision) : rest.size;
            (void)send_batch(watch, header, nk_bytes_of(rest.data, size), true);
            rest = nk_bytes_of(rest.data + size, rest.size - size);
        }
        free_events(stream, &watch->ready_events);
    }
}

void etcd_stream_send(struct etcd_stream *stream, const etcd_watch_response *response)
{
    etcd_stream_flush(stream);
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
    int64_t unsent_bytes = atomic_load(&stream->base->backlog_bytes) +
                           (int64_t)(stream->collected_bytes + stream->held.size);
    return unsent_bytes < ETCD_WINDOW_BYTES && watch->feed->copied_bytes < COPIED_BYTES_MAX &&
           (watch->feed == &stream->catch_up ||
            nk_charge_may_add_output(stream->charge, (size_t)unsent_bytes, false));
}

/* Drops the events of the revision that the watch is collecting, which it then has to read
 * again. */
static void fall_behind(struct etcd_watch *watch)
{
    NK_ASSERT(watch->complete_bytes <= watch->events.size);
    watch->stream->collected_bytes -= watch->events.size - watch->complete_bytes;
    watch->events.size = watch->complete_bytes;
    watch->next_revision = watch->collected_revision;
    watch->collected_revision = watch->complete_revision;
    watch->is_falling_behind = true;
    watch->feed->is_full = watch->feed == &watch->stream->catch_up;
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
    watch->feed->copied_bytes += packed.size;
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

static void match_event(struct etcd_feed *feed, const etcd_event *event)
{
    /* The event is packed at most once with its previous value, and once without it. */
    struct nk_buf packed[2] = {0};
    struct nk_bytes key = nk_bytes_of_binary(event->kv->key);
    for (struct range_node *node = range_index_first(&feed->index, key); node != NULL;
         node = range_index_next(node, key)) {
        struct etcd_watch *watch = NK_CONTAINER_OF(node, struct etcd_watch, node);
        NK_ASSERT(watch->feed == feed);
        if (accepts_event(watch, event)) {
            bool has_prev_kv = event->kv->mod_revision > watch->prev_kv_after;
            if (packed[has_prev_kv].size == 0) {
                pack_event(event, has_prev_kv, &packed[has_prev_kv]);
            }
            collect_event(watch, event->kv->mod_revision, nk_buf_bytes(&packed[has_prev_kv]));
        }
    }
    nk_buf_deinit(&packed[0]);
    nk_buf_deinit(&packed[1]);
}

void etcd_feed_deliver(struct etcd_feed *feed, const Norikv__Internal__V1__KeyspaceEvents *events,
                       etcd_header header, void (*matched)(struct etcd_watch *watch))
{
    /* An incomplete revision that follows complete ones is read again, so that the cursor stays
     * inside a revision only while that revision alone exceeds a page. */
    bool is_same_revision = events->next->revision == feed->cursor.revision;
    feed->copied_bytes = feed->cursor.event > 0 ? feed->copied_bytes : 0;
    feed->is_full = false;
    feed->cursor.revision = events->next->revision;
    feed->cursor.event = is_same_revision ? events->next->event : 0;
    for (size_t i = 0; i < events->n_events; i++) {
        int64_t revision = events->events[i]->kv->mod_revision;
        if ((feed->is_full || feed->copied_bytes >= COPIED_BYTES_MAX / 2) && i > 0 &&
            revision > events->events[i - 1]->kv->mod_revision) {
            feed->cursor.revision = revision;
            break;
        }
        if (is_same_revision || revision < feed->cursor.revision) {
            match_event(feed, events->events[i]);
        }
    }
    if (feed->cursor.event > 0) {
        if (feed->oversized != NULL && feed->oversized->allows_fragments) {
            send_fragments(feed->oversized, header);
        }
        return;
    }
    NK_LIST_FOR_EACH (struct etcd_watch, watch, &feed->matched, matched_link) {
        make_ready(watch, header);
    }
    NK_LIST_FOR_EACH_SAFE (struct etcd_watch, watch, &feed->matched, matched_link) {
        clear_events(watch);
        if (watch->is_falling_behind) {
            etcd_watch_move(watch, NULL);
        }
        matched(watch);
    }
    NK_ASSERT(feed->oversized == NULL);
}

/* ---- Feeds ---- */

void etcd_feed_init(struct etcd_feed *feed, const struct etcd_keyspace_key *keyspace,
                    uint64_t random_seed,
                    void (*done)(struct keyspace_call *call, const keyspace_response *response))
{
    *feed = (struct etcd_feed){
        .call = {.done = done,
                 .keyspace = keyspace->name,
                 .instance = keyspace->instance,
                 .arena = &feed->arena,
                 .is_persistent = true},
        .cursor = KEYSPACE_PB(POSITION__INIT),
    };
    nk_arena_init(&feed->arena, ARENA_CHUNK_BYTES, 0);
    nk_list_init(&feed->watches);
    nk_list_init(&feed->matched);
    range_index_init(&feed->index, random_seed);
}

void etcd_feed_deinit(struct etcd_feed *feed)
{
    NK_ASSERT(feed->watch_count == 0);
    NK_ASSERT(nk_list_empty(&feed->matched));
    keyspace_call_cancel(&feed->call);
    nk_arena_deinit(&feed->arena);
}

void etcd_watch_move(struct etcd_watch *watch, struct etcd_feed *feed)
{
    if (feed != NULL) {
        NK_ASSERT(watch->feed == NULL);
        NK_ASSERT(!etcd_feed_has_passed(feed, watch->next_revision));
        NK_ASSERT(feed->reads_prev_kv || watch->prev_kv_after == INT64_MAX);
    }
    if (watch->feed != NULL) {
        etcd_stream_flush(watch->stream);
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
    query.count_max = (uint32_t)(MATCHES_MAX / feed->watch_count) + 1;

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
