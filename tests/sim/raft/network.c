#include "tests/sim/raft/network.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/heap.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#define STALL_MS_MAX    ((uint64_t)600)
#define COPIES_MAX      ((size_t)2)

/* This limit exceeds the number of events or messages that one liveness call can return. */
#define READY_ITEMS_MAX (4 * NETWORK_STORES_MAX)

struct item {
    enum { ITEM_HEARTBEAT, ITEM_HEARTBEAT_REPLY, ITEM_MESSAGE } type;
    union {
        struct liveness_heartbeat heartbeat;
        struct liveness_heartbeat_reply reply;
        void *message;
    } u;
};

struct items {
    struct item *list;
    size_t count;
    size_t capacity;
};

/* One copy of a frame in flight. */
struct arrival {
    /* The node in the heap of frames in flight, which is ordered by arrival time in
     * milliseconds. */
    struct nk_heap_node by_time;
    struct frame *frame;

    /* The next copy in the receiver's inbox. */
    struct arrival *next;
};

struct frame {
    size_t from;
    size_t to;

    /* The process that sent the frame. */
    uint64_t process;

    /* Numbers the sender's frames to this receiver, starting at 1. It is 0 for an express frame. */
    uint64_t sequence;
    struct liveness_header header;
    struct items items;

    /* The number of copies that are in flight or in an inbox. */
    size_t copies;
    struct arrival arrivals[COPIES_MAX];
    struct frame *next_free;
};

/* A store's state for one peer. All fields after `frame_due` exist only for the checks. */
struct link {
    struct items outbox;
    bool frame_due;

    uint64_t received_ms;

    /* The number of frames that this process has sent. */
    uint64_t sent;

    /* The value of `sent` when this store last started a new stream to the peer. */
    uint64_t sent_at_stream_start;

    /* The sequence number of the last frame that the peer did not process. */
    uint64_t lost;

    /* The sequence number of the last frame that this store processed. */
    uint64_t processed;
    uint64_t processed_process;

    /* Set if a new stream has started since this store last processed a frame. */
    bool stream_started;
};

struct store {
    /* The liveness instance, or NULL while the store is down. */
    struct liveness *liveness;

    /* Identifies the process within the network. */
    uint64_t process;

    /* The options of the latest start. */
    struct liveness_options options;
    uint64_t clock_permille;

    /* The store's clock reading at startup. */
    uint64_t clock_start_ms;

    /* The network time at startup. */
    uint64_t start_ms;

    /* The network time of the store's next event loop iteration. */
    uint64_t wake_ms;
    uint64_t paused_until_ms;
    struct arrival *inbox;
    struct arrival **inbox_tail;

    /* Messages between replicas on this store. */
    struct items local;
    struct link links[NETWORK_STORES_MAX];
};

struct network {
    struct network_options options;
    struct network_host host;
    struct nk_prng prng;
    uint64_t now_ms;
    uint64_t processes;
    struct nk_heap in_flight;

    /* A free list of frames, which keep their item arrays. */
    struct frame *free_frames;
    struct store stores[NETWORK_STORES_MAX];
    bool cut[NETWORK_STORES_MAX][NETWORK_STORES_MAX];

    /* The earliest arrival time of a frame that is sent now. */
    uint64_t next_arrival_ms[NETWORK_STORES_MAX][NETWORK_STORES_MAX];
    bool lose_next[NETWORK_STORES_MAX][NETWORK_STORES_MAX];
    uint64_t delay_ms[NETWORK_STORES_MAX][NETWORK_STORES_MAX];
    char violation[160];
};

static void process_ready(struct network *network, size_t at, const struct liveness_ready *ready);
static void run_iteration(struct network *network, size_t at);
static void send_frame(struct network *network, size_t from, size_t to);
static void drop_copy(struct network *network, struct frame *frame);
static void free_items(struct network *network, struct items *items);
static struct frame *new_frame(struct network *network);
static void free_copy(struct network *network, struct frame *frame);

/* ---- Time ---- */

uint64_t network_clock_ms(const struct network *network, uint64_t store)
{
    const struct store *s = &network->stores[store - 1];
    uint64_t ran_ms = network->now_ms - s->start_ms;
    return s->clock_start_ms + ran_ms * s->clock_permille / 1000;
}

uint64_t network_time_of(const struct network *network, uint64_t store, uint64_t clock_ms)
{
    const struct store *s = &network->stores[store - 1];
    if (clock_ms <= s->clock_start_ms) {
        return s->start_ms;
    }
    uint64_t duration_ms = clock_ms - s->clock_start_ms;
    return s->start_ms + (duration_ms * 1000 + s->clock_permille - 1) / s->clock_permille;
}

static void deliver_arrivals(struct network *network)
{
    struct nk_heap_node *first;
    while ((first = nk_heap_peek(&network->in_flight)) != NULL && first->order <= network->now_ms) {
        nk_heap_remove(&network->in_flight, first);
        struct arrival *arrival = NK_CONTAINER_OF(first, struct arrival, by_time);
        struct frame *frame = arrival->frame;
        struct store *to = &network->stores[frame->to];
        if (network->cut[frame->from][frame->to] || to->liveness == NULL) {
            drop_copy(network, frame);
            continue;
        }
        arrival->next = NULL;
        *to->inbox_tail = arrival;
        to->inbox_tail = &arrival->next;
    }
}

/* Returns the time of the store's next iteration, or UINT64_MAX if the store is down. */
static uint64_t due_ms(const struct store *store)
{
    if (store->liveness == NULL) {
        return UINT64_MAX;
    }
    return nk_max_u64(store->inbox != NULL ? 0 : store->wake_ms, store->paused_until_ms);
}

void network_advance(struct network *network, uint64_t duration_ms)
{
    uint64_t until_ms = network->now_ms + duration_ms;
    while (network->now_ms < until_ms) {
        deliver_arrivals(network);
        uint64_t next_ms = until_ms;
        for (size_t at = 0; at < network->options.store_count; at++) {
            uint64_t store_ms = due_ms(&network->stores[at]);
            if (store_ms <= network->now_ms) {
                run_iteration(network, at);
                store_ms = due_ms(&network->stores[at]);
            }
            next_ms = nk_min_u64(next_ms, store_ms);
        }
        const struct nk_heap_node *first = nk_heap_peek(&network->in_flight);
        next_ms = first != NULL ? nk_min_u64(next_ms, first->order) : next_ms;
        network->now_ms = nk_max_u64(next_ms, network->now_ms + 1);
    }
}

/* ---- Event loop ---- */

static void record_violation(struct network *network, const char *description,
                             const struct frame *frame)
{
    if (network->violation[0] == '\0') {
        (void)snprintf(network->violation, sizeof network->violation, "%llu ms, %zu>%zu: %s",
                       (unsigned long long)network->now_ms, frame->from + 1, frame->to + 1,
                       description);
        network_trace(network, network->violation);
    }
}

static void check_order(struct network *network, const struct frame *frame)
{
    struct link *link = &network->stores[frame->to].links[frame->from];
    bool same = frame->process == link->processed_process;
    if (same && frame->sequence <= link->processed) {
        record_violation(network, "a frame was processed twice or out of order", frame);
    } else if (!link->stream_started && !(same && frame->sequence == link->processed + 1)) {
        record_violation(network, "a frame was skipped without starting a new stream", frame);
    }
    link->processed = frame->sequence;
    link->processed_process = frame->process;
    link->stream_started = false;
}

static void trace_frame(struct network *network, const struct frame *frame, const char *suffix)
{
    if (network->options.trace == NULL || !network->options.trace_frames) {
        return;
    }
    const struct liveness_header *header = &frame->header;
    char line[512];
    int size = snprintf(line, sizeof line,
                        "%zu>%zu incarnation=%llu,%llu stream=%llu.%llu:", frame->from + 1,
                        frame->to + 1, (unsigned long long)header->from_incarnation,
                        (unsigned long long)header->to_incarnation,
                        (unsigned long long)header->stream, (unsigned long long)header->number);
    struct nk_text text;
    nk_text_init(&text, line + size, sizeof line - (size_t)size);
    for (size_t i = 0; i < frame->items.count; i++) {
        const struct item *item = &frame->items.list[i];
        if (item->type == ITEM_HEARTBEAT) {
            nk_text_add(&text, item->u.heartbeat.receives_from_peer ? " heartbeat"
                                                                    : " heartbeat(not-receiving)");
        } else if (item->type == ITEM_HEARTBEAT_REPLY) {
            nk_text_printf(&text, " heartbeat-reply epoch=%" PRIu64 ".%" PRIu32,
                           item->u.reply.epoch >> 32, (uint32_t)item->u.reply.epoch);
        } else {
            nk_text_add(&text, " ");
            network->host.describe(item->u.message, &text);
        }
    }
    nk_text_add(&text, frame->items.count == 0 ? " empty" : "");
    nk_text_add(&text, suffix);
    network_trace(network, line);
}

static void append_item(struct items *items, const struct item *item)
{
    items->list = nk_grow(items->list, items->count, &items->capacity, sizeof *items->list);
    items->list[items->count++] = *item;
}

static void process_local(struct network *network, size_t at)
{
    struct items items = network->stores[at].local;
    network->stores[at].local = (struct items){0};
    for (size_t i = 0; i < items.count; i++) {
        network->host.receive(network->host.ctx, at + 1, at + 1, items.list[i].u.message);
    }
    free_items(network, &items);
}

static void process_event(struct network *network, size_t at, const struct liveness_event *event)
{
    static const char *const names[] = {
        [LIVENESS_SUPPORT_GIVEN_ENDED] = "no longer supports",
        [LIVENESS_SUPPORT_RECEIVED_ENDED] = "is no longer supported by",
        [LIVENESS_STREAM_BEGAN] = "begins a new stream with",
    };
    struct link *link = &network->stores[at].links[event->store - 1];
    if (event->type == LIVENESS_STREAM_BEGAN) {
        link->stream_started = true;
        link->sent_at_stream_start = link->sent;
    }
    if (network->options.trace != NULL) {
        char line[80];
        (void)snprintf(line, sizeof line, "%zu %s %llu", at + 1, names[event->type],
                       (unsigned long long)event->store);
        network_trace(network, line);
    }
    network->host.event(network->host.ctx, at + 1, event);
}

/* Sends an express frame, which ignores stalls and can therefore overtake the stream. */
static void send_express(struct network *network, size_t from, size_t to, const struct item *item)
{
    const struct network_options *options = &network->options;
    if (network->cut[from][to] || nk_prng_chance(&network->prng, options->drop_per_million)) {
        return;
    }
    struct frame *frame = new_frame(network);
    frame->from = from;
    frame->to = to;
    frame->process = network->stores[from].process;
    frame->sequence = 0;
    frame->copies = 1;
    frame->header = liveness_express_header(network->stores[from].liveness, to + 1);
    append_item(&frame->items, item);
    frame->arrivals[0] = (struct arrival){.frame = frame};
    frame->arrivals[0].by_time.order =
        network->now_ms + network->delay_ms[from][to] +
        nk_prng_between(&network->prng, options->delay_ms_min, options->delay_ms_max);
    nk_heap_push(&network->in_flight, &frame->arrivals[0].by_time);
}

static void queue_liveness_message(struct network *network, size_t at,
                                   const struct liveness_message *message)
{
    size_t to = (size_t)message->store - 1;
    if (message->type == LIVENESS_MESSAGE_EMPTY) {
        network->stores[at].links[to].frame_due = true;
        return;
    }
    struct item item = {.type = ITEM_HEARTBEAT_REPLY, .u.reply = message->u.reply};
    if (message->type == LIVENESS_MESSAGE_HEARTBEAT) {
        item = (struct item){.type = ITEM_HEARTBEAT, .u.heartbeat = message->u.heartbeat};
    }
    if (item.type == ITEM_HEARTBEAT_REPLY && item.u.reply.express) {
        send_express(network, at, to, &item);
        return;
    }
    network->stores[at].links[to].frame_due = true;
    bool stalled = nk_max_u64(network->next_arrival_ms[at][to], network->next_arrival_ms[to][at]) >
                   network->now_ms + network->options.delay_ms_max;
    if (item.type == ITEM_HEARTBEAT && network->options.express && stalled) {
        struct item copy = item;
        copy.u.heartbeat.express = true;
        send_express(network, at, to, &copy);
    }
    if (item.type == ITEM_HEARTBEAT_REPLY || item.u.heartbeat.receives_from_peer) {
        network->host.before_heartbeat(network->host.ctx, at + 1, message->store);
    }
    append_item(&network->stores[at].links[to].outbox, &item);
}

/* Processes a copy of the liveness library's ready output, because the host's callbacks may call
 * the library again. */
static void process_ready(struct network *network, size_t at, const struct liveness_ready *ready)
{
    struct liveness_event events[READY_ITEMS_MAX];
    struct liveness_message messages[READY_ITEMS_MAX];
    size_t event_count = ready->event_count;
    size_t message_count = ready->message_count;
    NK_ASSERT(event_count <= READY_ITEMS_MAX);
    NK_ASSERT(message_count <= READY_ITEMS_MAX);
    for (size_t i = 0; i < event_count; i++) {
        events[i] = ready->events[i];
    }
    for (size_t i = 0; i < message_count; i++) {
        messages[i] = ready->messages[i];
    }
    for (size_t i = 0; i < event_count; i++) {
        process_event(network, at, &events[i]);
    }
    for (size_t i = 0; i < message_count; i++) {
        queue_liveness_message(network, at, &messages[i]);
    }
}

static void process_item(struct network *network, size_t at, size_t from, const struct item *item)
{
    struct liveness *liveness = network->stores[at].liveness;
    uint64_t now_ms = network_clock_ms(network, at + 1);
    struct liveness_ready ready;
    switch (item->type) {
    case ITEM_HEARTBEAT:
        liveness_receive_heartbeat(liveness, from + 1, &item->u.heartbeat, now_ms, &ready);
        process_ready(network, at, &ready);
        break;
    case ITEM_HEARTBEAT_REPLY:
        liveness_receive_heartbeat_reply(liveness, from + 1, &item->u.reply, now_ms, &ready);
        process_ready(network, at, &ready);
        network->host.heartbeat_replied(network->host.ctx, at + 1, from + 1);
        break;
    case ITEM_MESSAGE:
        network->host.receive(network->host.ctx, at + 1, from + 1, item->u.message);
        break;
    }
}

static void process_frame(struct network *network, struct frame *frame)
{
    struct store *store = &network->stores[frame->to];
    struct liveness_ready ready;
    store->links[frame->from].received_ms = network->now_ms;
    uint64_t now_ms = network_clock_ms(network, frame->to + 1);
    if (frame->sequence == 0) {
        if (liveness_receive_express(store->liveness, &frame->header, now_ms)) {
            process_item(network, frame->to, frame->from, &frame->items.list[0]);
        }
        free_copy(network, frame);
        return;
    }
    bool processed = liveness_receive(store->liveness, &frame->header, now_ms, &ready);
    process_ready(network, frame->to, &ready);
    if (!processed) {
        trace_frame(network, frame, " (rejected)");
        drop_copy(network, frame);
        return;
    }
    check_order(network, frame);
    for (size_t i = 0; i < frame->items.count; i++) {
        process_item(network, frame->to, frame->from, &frame->items.list[i]);
    }
    free_copy(network, frame);
}

/* Runs one event loop iteration, which processes the received frames, ticks, and sends at most one
 * frame to each peer. */
static void run_iteration(struct network *network, size_t at)
{
    struct store *store = &network->stores[at];
    while (store->inbox != NULL) {
        struct arrival *arrival = store->inbox;
        store->inbox = arrival->next;
        process_frame(network, arrival->frame);
    }
    store->inbox_tail = &store->inbox;
    process_local(network, at);
    uint64_t now_ms = network_clock_ms(network, at + 1);
    if (now_ms >= liveness_next_tick_ms(store->liveness)) {
        struct liveness_ready ready;
        liveness_tick(store->liveness, now_ms, false, &ready);
        process_ready(network, at, &ready);
    }
    uint64_t next_ms = network->host.iteration_end(network->host.ctx, at + 1, now_ms);
    next_ms = store->local.count > 0 ? now_ms : next_ms;
    next_ms = nk_min_u64(next_ms, liveness_next_tick_ms(store->liveness));
    store->wake_ms = nk_max_u64(network->now_ms + 1, network_time_of(network, at + 1, next_ms));
    for (size_t to = 0; to < network->options.store_count; to++) {
        if (store->links[to].frame_due) {
            send_frame(network, at, to);
        }
    }
}

/* ---- Frames in flight ---- */

static void release_items(struct network *network, struct items *items)
{
    for (size_t i = 0; i < items->count; i++) {
        if (items->list[i].type == ITEM_MESSAGE) {
            network->host.release(items->list[i].u.message);
        }
    }
    items->count = 0;
}

static void free_items(struct network *network, struct items *items)
{
    release_items(network, items);
    nk_free(items->list);
    *items = (struct items){0};
}

static struct frame *new_frame(struct network *network)
{
    struct frame *frame = network->free_frames;
    if (frame == NULL) {
        return nk_alloc_zero(1, sizeof *frame);
    }
    network->free_frames = frame->next_free;
    return frame;
}

static void free_copy(struct network *network, struct frame *frame)
{
    frame->copies--;
    if (frame->copies == 0) {
        release_items(network, &frame->items);
        frame->next_free = network->free_frames;
        network->free_frames = frame;
    }
}

/* Drops one copy of a frame. The frame is considered lost unless another copy was processed
 * earlier. */
static void drop_copy(struct network *network, struct frame *frame)
{
    struct store *from = &network->stores[frame->from];
    const struct link *receiver = &network->stores[frame->to].links[frame->from];
    bool already_processed =
        receiver->processed_process == frame->process && receiver->processed >= frame->sequence;
    if (from->process == frame->process && !already_processed) {
        struct link *link = &from->links[frame->to];
        link->lost = nk_max_u64(link->lost, frame->sequence);
    }
    free_copy(network, frame);
}

static void send_frame(struct network *network, size_t from, size_t to)
{
    const struct network_options *options = &network->options;
    struct store *store = &network->stores[from];
    struct link *link = &store->links[to];
    struct frame *frame = new_frame(network);
    frame->from = from;
    frame->to = to;
    frame->process = store->process;
    frame->sequence = ++link->sent;
    frame->copies = 1;
    if (liveness_send(store->liveness, to + 1, &frame->header)) {
        struct items empty = frame->items;
        frame->items = link->outbox;
        link->outbox = empty;
    } else {
        release_items(network, &link->outbox);
    }
    link->frame_due = false;
    bool lost = network->cut[from][to] || network->lose_next[from][to] ||
                nk_prng_chance(&network->prng, options->drop_per_million);
    network->lose_next[from][to] = false;
    trace_frame(network, frame, lost ? " (lost)" : "");
    if (lost) {
        drop_copy(network, frame);
        return;
    }
    if (nk_prng_chance(&network->prng, options->stall_per_million)) {
        network_stall(network, from + 1, to + 1, nk_prng_below(&network->prng, STALL_MS_MAX));
    }
    uint64_t *next_arrival_ms = &network->next_arrival_ms[from][to];
    frame->copies += nk_prng_chance(&network->prng, options->duplicate_per_million);
    for (size_t i = frame->copies; i > 0; i--) {
        struct arrival *arrival = &frame->arrivals[i - 1];
        *arrival = (struct arrival){.frame = frame};
        uint64_t delay_ms =
            network->delay_ms[from][to] +
            nk_prng_between(&network->prng, options->delay_ms_min, options->delay_ms_max);
        arrival->by_time.order = nk_max_u64(network->now_ms + delay_ms, *next_arrival_ms);
        *next_arrival_ms = options->in_order ? arrival->by_time.order : *next_arrival_ms;
        nk_heap_push(&network->in_flight, &arrival->by_time);
    }
}

void network_send(struct network *network, uint64_t from, uint64_t to, void *message)
{
    struct store *store = &network->stores[from - 1];
    struct link *link = &store->links[to - 1];
    append_item(from == to ? &store->local : &link->outbox,
                &(struct item){.type = ITEM_MESSAGE, .u.message = message});
    link->frame_due = from != to;
    network_wake(network, from);
}

void network_request_heartbeat(struct network *network, uint64_t store, uint64_t peer)
{
    struct liveness_ready ready;
    liveness_request_heartbeat(network_liveness(network, store), peer,
                               network_clock_ms(network, store), &ready);
    process_ready(network, (size_t)store - 1, &ready);
    network_wake(network, store);
}

/* ---- Stores ---- */

static void draw_settings(struct network *network, struct liveness_options *options)
{
    static const uint32_t supports_ms[] = {300, 400, 600};
    options->heartbeat_ms = 100;
    options->support_ms = 400;
    if (network->options.settings_differ) {
        options->heartbeat_ms = 60;
        options->support_ms = supports_ms[nk_prng_below(&network->prng, NK_COUNT_OF(supports_ms))];
    }
    options->lease_ms = options->support_ms / 10 * 9;
}

void network_start(struct network *network, uint64_t store)
{
    struct store *s = &network->stores[store - 1];
    NK_ASSERT(s->liveness == NULL);
    s->options.store = store;
    s->options.incarnation++;

    /* The previous support period is 0 at the first start. */
    s->options.support_ms_last = s->options.support_ms;
    draw_settings(network, &s->options);
    s->process = ++network->processes;
    s->start_ms = network->now_ms;
    s->clock_start_ms = network->now_ms;
    if (network->options.drift_permille > 0) {
        /* The machine has rebooted, so its monotonic clock has a new origin. */
        s->clock_start_ms = nk_prng_below(&network->prng, 1000000);
    }
    s->wake_ms = network->now_ms;
    s->paused_until_ms = network->now_ms;
    s->inbox_tail = &s->inbox;
    liveness_open(&s->options, s->clock_start_ms, &s->liveness);
    for (uint64_t i = 1; i <= network->options.store_count; i++) {
        s->links[i - 1] = (struct link){.stream_started = true, .received_ms = network->now_ms};
        if (i != store) {
            liveness_add_peer(s->liveness, i);
        }
    }
}

void network_crash(struct network *network, uint64_t store)
{
    struct store *s = &network->stores[store - 1];
    liveness_close(&s->liveness);
    s->process = 0;
    while (s->inbox != NULL) {
        struct arrival *arrival = s->inbox;
        s->inbox = arrival->next;
        drop_copy(network, arrival->frame);
    }
    free_items(network, &s->local);
    for (size_t i = 0; i < network->options.store_count; i++) {
        free_items(network, &s->links[i].outbox);
        s->links[i] = (struct link){0};
    }
}

void network_pause(struct network *network, uint64_t store, uint64_t duration_ms)
{
    struct store *s = &network->stores[store - 1];
    s->paused_until_ms = network->now_ms + duration_ms;
}

void network_wake(struct network *network, uint64_t store)
{
    network->stores[store - 1].wake_ms = network->now_ms;
}

struct liveness *network_liveness(const struct network *network, uint64_t store)
{
    return network->stores[store - 1].liveness;
}

const struct liveness_options *network_settings(const struct network *network, uint64_t store)
{
    return &network->stores[store - 1].options;
}

uint64_t network_last_received_ms(const struct network *network, uint64_t store, uint64_t from)
{
    return network->stores[store - 1].links[from - 1].received_ms;
}

/* ---- The network ---- */

struct network_options network_default_options(size_t store_count, uint64_t seed)
{
    return (struct network_options){
        .store_count = store_count, .seed = seed, .delay_ms_min = 10, .delay_ms_max = 10};
}

struct network *network_open(const struct network_options *options, const struct network_host *host)
{
    NK_ASSERT(options->store_count <= NETWORK_STORES_MAX);
    struct network *network = nk_alloc_zero(1, sizeof *network);
    network->options = *options;
    network->host = *host;
    nk_prng_init(&network->prng, options->seed);
    nk_heap_init(&network->in_flight);
    for (uint64_t store = 1; store <= options->store_count; store++) {
        network->stores[store - 1].clock_permille = nk_prng_between(
            &network->prng, 1000 - options->drift_permille, 1000 + options->drift_permille);
        network_start(network, store);
    }
    return network;
}

void network_close(struct network **network)
{
    struct network *n = *network;
    for (uint64_t store = 1; store <= n->options.store_count; store++) {
        network_crash(n, store);
    }
    struct nk_heap_node *first;
    while ((first = nk_heap_peek(&n->in_flight)) != NULL) {
        nk_heap_remove(&n->in_flight, first);
        struct arrival *arrival = NK_CONTAINER_OF(first, struct arrival, by_time);
        free_copy(n, arrival->frame);
    }
    while (n->free_frames != NULL) {
        struct frame *frame = n->free_frames;
        n->free_frames = frame->next_free;
        nk_free(frame->items.list);
        nk_free(frame);
    }
    nk_heap_deinit(&n->in_flight);
    nk_free(n);
    *network = NULL;
}

uint64_t network_now_ms(const struct network *network)
{
    return network->now_ms;
}

void network_trace(struct network *network, const char *line)
{
    if (network->options.trace != NULL) {
        network->options.trace(network->options.trace_ctx, network->now_ms, line);
    }
}

void network_trace_frames(struct network *network, bool on)
{
    network->options.trace_frames = on;
}

void network_stop_faults(struct network *network)
{
    struct network_options defaults = network_default_options(0, 0);
    network->options.delay_ms_min = defaults.delay_ms_min;
    network->options.delay_ms_max = defaults.delay_ms_max;
    network->options.drop_per_million = 0;
    network->options.duplicate_per_million = 0;
    network->options.stall_per_million = 0;
    memset(network->delay_ms, 0, sizeof network->delay_ms);
}

void network_delay(struct network *network, uint64_t from, uint64_t to, uint64_t delay_ms)
{
    network->delay_ms[from - 1][to - 1] = delay_ms;
}

void network_cut(struct network *network, uint64_t from, uint64_t to)
{
    network->cut[from - 1][to - 1] = true;
}

void network_isolate(struct network *network, uint64_t store)
{
    for (uint64_t other = 1; other <= network->options.store_count; other++) {
        if (other != store) {
            network_cut(network, store, other);
            network_cut(network, other, store);
        }
    }
}

void network_stall(struct network *network, uint64_t from, uint64_t to, uint64_t duration_ms)
{
    uint64_t *next_arrival_ms = &network->next_arrival_ms[from - 1][to - 1];
    *next_arrival_ms = nk_max_u64(*next_arrival_ms, network->now_ms + duration_ms);
}

void network_heal(struct network *network)
{
    memset(network->cut, 0, sizeof network->cut);
}

bool network_connected(const struct network *network, uint64_t from, uint64_t to)
{
    return !network->cut[from - 1][to - 1];
}

void network_drop_next_frame(struct network *network, uint64_t from, uint64_t to)
{
    network->lose_next[from - 1][to - 1] = true;
}

bool network_losses_detected(const struct network *network)
{
    bool known = true;
    for (size_t from = 0; from < network->options.store_count; from++) {
        for (size_t to = 0; to < network->options.store_count; to++) {
            const struct link *link = &network->stores[from].links[to];
            known = known && link->lost <= link->sent_at_stream_start;
        }
    }
    return known;
}

const char *network_violation(const struct network *network)
{
    return network->violation[0] == '\0' ? NULL : network->violation;
}
