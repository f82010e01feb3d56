#include "services/gateway/watch/subscription.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/gateway/request/status.h"

#define DEFAULT_WINDOW_BYTES ((int64_t)NK_MIB)

/* A response of this size is sent before another entry is added. */
#define RESPONSE_BYTES_SOFT  ((size_t)(256 * NK_KIB))

/* An event of this size is a part of its own in a response. Consecutive smaller events are combined
 * into one part, because copying them is cheaper than sending them separately. */
#define LARGE_EVENT_BYTES    ((size_t)NK_KIB)

/* The largest token and the framing around it. */
#define TOKEN_BYTES_MAX      (NK_SHARDS_MAX * NK_VARINT_BYTES_MAX + NK_KIB)
static_assert(RESPONSE_BYTES_SOFT + NK_WATCH_ENTRY_BYTES_MAX + TOKEN_BYTES_MAX <=
                  NK_RESPONSE_BYTES_MAX,
              "a response must have space for an entry and a token");

void subscription_mark_changed(struct subscription *subscription)
{
    if (!nk_list_linked(&subscription->changed_link)) {
        nk_list_append(&subscription->context->changed, &subscription->changed_link);
    }
}

void subscription_fail(struct subscription *subscription, enum nk_err err, const char *message)
{
    if (subscription->state == SUBSCRIPTION_FAILED) {
        return;
    }
    if (gateway_watch_is_resumable(err) && subscription_can_issue_token(subscription)) {
        struct nk_buf token = {0};
        subscription_encode_token(subscription, &token);
        subscription_add_token(subscription, nk_buf_bytes(&token), false);
        subscription_flush(subscription);
        nk_buf_deinit(&token);
    }
    struct nk_text text;
    nk_text_init(&text, subscription->watch->text, sizeof subscription->watch->text);
    gateway_status_text(gateway_status_of(err), message, &text);
    subscription->state = SUBSCRIPTION_FAILED;
    subscription->err = err;
    subscription_mark_changed(subscription);
}

void subscription_fail_shard(struct subscription *subscription, uint32_t shard, enum nk_err err)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    if (err == NK_OUT_OF_RANGE) {
        nk_text_printf(&text,
                       "events of shard %u are no longer in the history of any replica; start a "
                       "new watch with send_initial_state",
                       shard);
    } else {
        nk_text_printf(&text,
                       "could not confirm the progress of shard %u for %" PRIu64
                       " seconds; resume the watch with its last token",
                       shard, FEED_STALL_US / NK_US_PER_SEC);
    }
    subscription_fail(subscription, err, message);
}

void subscription_await_barrier(struct subscription *subscription)
{
    NK_ASSERT(!nk_list_linked(&subscription->barrier_link));
    subscription->barrier = feed_start_barrier(subscription->context->live);
    nk_list_append(&subscription->context->awaiting_barrier, &subscription->barrier_link);
}

/* ---- Cursors ---- */

static size_t cursors_size(const struct subscription *subscription)
{
    return subscription->shards.count * sizeof *subscription->cursors;
}

/* Returns false if the cursors do not fit. A resumption is new work, but an overflow cannot be
 * denied, because it would end an established watch. */
static bool allocate_cursors(struct subscription *subscription)
{
    struct gateway_watch *watch = subscription->watch;
    if (subscription->overflowed || watch->caller.account == NULL) {
        nk_charge_add(&watch->charge, cursors_size(subscription));
    } else if (!nk_charge_grow(&watch->charge, cursors_size(subscription))) {
        return false;
    }
    subscription->cursors = nk_alloc(cursors_size(subscription));
    for (uint32_t i = 0; i < subscription->shards.count; i++) {
        subscription->cursors[i] = FEED_CURSOR_NONE;
    }
    return true;
}

static void free_cursors(struct subscription *subscription)
{
    if (subscription->cursors != NULL) {
        nk_free(subscription->cursors);
        subscription->cursors = NULL;
        nk_charge_remove(&subscription->watch->charge, cursors_size(subscription));
    }
}

uint64_t subscription_cursor(const struct subscription *subscription, uint32_t shard)
{
    NK_ASSERT(shard - subscription->shards.first < subscription->shards.count);
    return subscription->cursors != NULL ? subscription->cursors[shard - subscription->shards.first]
                                         : FEED_CURSOR_NONE;
}

void subscription_set_cursor(struct subscription *subscription, uint32_t shard, uint64_t cursor)
{
    uint64_t previous = subscription_cursor(subscription, shard);
    if (cursor == previous || subscription->state == SUBSCRIPTION_FAILED) {
        return;
    }
    if (subscription->cursors == NULL && !allocate_cursors(subscription)) {
        subscription_fail(subscription, NK_BUSY, GATEWAY_REJECTED_TEXT);
        return;
    }
    subscription->cursors[shard - subscription->shards.first] = cursor;
    if (previous == FEED_CURSOR_NONE) {
        subscription->detached_count++;
    } else if (cursor == FEED_CURSOR_NONE && --subscription->detached_count == 0) {
        free_cursors(subscription);
        subscription->overflowed = false;
    }
    subscription_mark_changed(subscription);
}

bool subscription_is_lagging(const struct subscription *subscription)
{
    return subscription->detached_count > 0 || !event_queue_is_empty(&subscription->queue);
}

bool subscription_can_issue_token(const struct subscription *subscription)
{
    return subscription->state == SUBSCRIPTION_SYNCED ||
           (subscription->state == SUBSCRIPTION_SYNCING && subscription->request.resumes &&
            subscription->has_new_events);
}

void subscription_encode_token(const struct subscription *subscription, struct nk_buf *out)
{
    const struct subscription_context *context = subscription->context;
    struct resume_token token = {.recovery = context->recovery, .shards = subscription->shards};
    memcpy(token.cluster_id, context->cluster_id, sizeof token.cluster_id);
    uint64_t *cursors = nk_alloc(token.shards.count * sizeof *cursors);
    for (uint32_t i = 0; i < token.shards.count; i++) {
        cursors[i] = feed_cursor(context->live, token.shards.first + i);
    }
    for (uint32_t i = 0; subscription->cursors != NULL && i < token.shards.count; i++) {
        cursors[i] = nk_min_u64(cursors[i], subscription->cursors[i]);
    }
    event_queue_rewind_cursors(&subscription->queue, token.shards.first, cursors);
    resume_token_encode(&token, cursors, out);
    nk_free(cursors);
}

/* ---- Output ---- */

int64_t watch_window_bytes(const struct gateway_watch *watch)
{
    return watch->window_bytes != 0 ? watch->window_bytes : DEFAULT_WINDOW_BYTES;
}

int64_t watch_resume_bytes(const struct gateway_watch *watch)
{
    return (watch_window_bytes(watch) + 1) / 2;
}

int64_t subscription_backlog_bytes(const struct subscription *subscription)
{
    return atomic_load(&subscription->watch->backlog_bytes);
}

/* The user's queues do not count as its output, so they cannot prevent the sending that would empty
 * them. */
bool subscription_is_throttled(const struct subscription *subscription)
{
    const struct watch_user *user = subscription->user;
    return !nk_charge_may_add_output(
        &subscription->watch->charge, watch_pool_bytes(user->pool) - user->queues.bytes,
        subscription_backlog_bytes(subscription) < (int64_t)GATEWAY_SMALL_RESPONSE_BYTES);
}

bool subscription_is_full(const struct subscription *subscription)
{
    return subscription_backlog_bytes(subscription) >= watch_window_bytes(subscription->watch) ||
           subscription_is_throttled(subscription);
}

/* Counts bytes that have been appended to the response. */
static void count_output(struct subscription *subscription, size_t size)
{
    subscription->response_size += size;
    atomic_fetch_add(&subscription->watch->backlog_bytes, (int64_t)size);
    subscription_mark_changed(subscription);
}

/* Returns the part of a tail that is charged to the pool. The charge of the watch covers a small
 * tail, which exists only until the end of the tick. The fan-out of one small event could otherwise
 * exceed the margins of a full budget, and end established watches. */
static size_t tail_charge(size_t size)
{
    return size - nk_min_size(size, GATEWAY_SMALL_RESPONSE_BYTES);
}

/* Counts the bytes that have been appended to the tail since it had `previous_size`. */
static void count_tail(struct subscription *subscription, size_t previous_size)
{
    subscription->context->feeds.work -= (int64_t)(subscription->tail.size - previous_size);
    watch_pool_add(subscription->user->pool,
                   tail_charge(subscription->tail.size) - tail_charge(previous_size));
    count_output(subscription, subscription->tail.size - previous_size);
}

/* Takes over a reference to `part`. */
static void append_part(struct subscription *subscription, struct watch_buffer *part)
{
    nk_buf_append(&subscription->parts, nk_bytes_of(&part, sizeof part));
}

/* Returns the parts of the response that is being built. */
static struct watch_response response_of(const struct subscription *subscription)
{
    struct watch_buffer *const *parts = (const void *)subscription->parts.data;
    return (struct watch_response){parts, subscription->parts.size / sizeof *parts,
                                   subscription->response_size};
}

/* Turns the tail into a part, which watches with the same events then share. */
static void seal_tail(struct subscription *subscription)
{
    if (subscription->tail.size > 0) {
        struct watch_pool *pool = subscription->user->pool;
        watch_pool_remove(pool, tail_charge(subscription->tail.size));
        append_part(subscription, watch_pool_intern(pool, nk_buf_bytes(&subscription->tail)));
        nk_buf_deinit(&subscription->tail);
    }
}

static void free_response(struct subscription *subscription)
{
    const struct watch_response response = response_of(subscription);
    for (size_t i = 0; i < response.part_count; i++) {
        watch_buffer_unref(response.parts[i]);
    }
    nk_buf_deinit(&subscription->parts);
    subscription->response_size = 0;
}

void subscription_flush(struct subscription *subscription)
{
    if (subscription->response_size == 0) {
        return;
    }
    seal_tail(subscription);
    const struct watch_response response = response_of(subscription);
    subscription->watch->responded(subscription->watch, &response);
    free_response(subscription);
}

/* Returns whether another entry can be sent. A flush can free memory, because the response may turn
 * out to be shared. */
static bool make_space_for_entry(struct subscription *subscription)
{
    if (!subscription_is_full(subscription)) {
        return true;
    }
    subscription_flush(subscription);
    return !subscription_is_full(subscription);
}

static void flush_if_large(struct subscription *subscription)
{
    if (subscription->response_size >= RESPONSE_BYTES_SOFT) {
        subscription_flush(subscription);
    }
}

static void count_event(struct subscription *subscription)
{
    subscription->has_new_events = true;
    nk_counter_add(&subscription->context->events, 1);
}

static void send_buffer(struct subscription *subscription, struct watch_buffer *buffer)
{
    if (buffer->size >= LARGE_EVENT_BYTES) {
        seal_tail(subscription);
        append_part(subscription, watch_buffer_ref(buffer));
        count_output(subscription, buffer->size);
    } else {
        size_t previous_size = subscription->tail.size;
        nk_buf_append(&subscription->tail, watch_buffer_bytes(buffer));
        count_tail(subscription, previous_size);
    }
    count_event(subscription);
}

/* Returns the encoding of the event that the subscription needs. */
static struct watch_buffer *buffer_of_event(const struct subscription *subscription,
                                            struct offered_event *offered)
{
    bool keys_only = subscription->request.keys_only;
    struct watch_user *user = subscription->user;
    struct offered_copy *copy = &user->offered;
    if (copy->buffers[0] == NULL && copy->buffers[1] == NULL) {
        copy->next = offered->users;
        offered->users = user;
    }
    if (copy->buffers[keys_only] == NULL) {
        struct nk_buf encoded = {0};
        watch_response_add_event(&encoded, &offered->event, keys_only);
        copy->buffers[keys_only] = watch_pool_intern(user->pool, nk_buf_bytes(&encoded));
        nk_buf_deinit(&encoded);
    }
    return copy->buffers[keys_only];
}

void offered_event_release(struct offered_event *offered)
{
    while (offered->users != NULL) {
        struct watch_user *user = offered->users;
        struct offered_copy *copy = &user->offered;
        for (size_t i = 0; i < NK_COUNT_OF(copy->buffers); i++) {
            queued_event_unref(&user->queues, copy->queued[i]);
            if (copy->buffers[i] != NULL) {
                watch_buffer_unref(copy->buffers[i]);
            }
        }
        offered->users = copy->next;
        *copy = (struct offered_copy){0};
    }
}

static void send_event(struct subscription *subscription, struct offered_event *offered)
{
    if (offered->event.key_value.size >= LARGE_EVENT_BYTES) {
        send_buffer(subscription, buffer_of_event(subscription, offered));
        return;
    }
    size_t previous_size = subscription->tail.size;
    watch_response_add_event(&subscription->tail, &offered->event, subscription->request.keys_only);
    count_tail(subscription, previous_size);
    count_event(subscription);
}

void subscription_add_initial_key(struct subscription *subscription, struct nk_bytes key_value)
{
    struct offered_event offered = {.event.key_value = key_value};
    flush_if_large(subscription);
    send_event(subscription, &offered);
    offered_event_release(&offered);
}

void subscription_add_token(struct subscription *subscription, struct nk_bytes token, bool synced)
{
    size_t previous_size = subscription->tail.size;
    if (synced) {
        watch_response_add_synced(&subscription->tail);
    }
    watch_response_add_token(&subscription->tail, token);
    count_tail(subscription, previous_size);
    subscription->has_new_events = false;
}

/* ---- The queue ---- */

static void pop_queued_event(struct subscription *subscription)
{
    event_queue_pop(&subscription->user->queues, &subscription->queue);
    if (event_queue_is_empty(&subscription->queue)) {
        nk_list_remove(&subscription->queue_link);
    }
}

/* Discards the queued events, and detaches their shards so that the events are read from the
 * history later. */
static void overflow_queue(struct subscription *subscription)
{
    nk_counter_add(&subscription->context->overflows, 1);
    subscription->overflowed = true;
    const struct queued_event *queued;
    while ((queued = event_queue_first(&subscription->queue)) != NULL) {
        uint64_t cursor = subscription_cursor(subscription, queued->shard);
        subscription_set_cursor(subscription, queued->shard, nk_min_u64(cursor, queued->index - 1));
        pop_queued_event(subscription);
    }
}

/* Overflows the longest queues of a user until its queues fit into the budget. A client that is
 * only slightly behind therefore keeps its events, however many others have stopped reading. */
static void enforce_queue_budget(struct watch_user *user, struct nk_charge *charge)
{
    while (!nk_list_empty(&user->with_queue) &&
           !nk_charge_may_add_output(charge, user->queues.bytes, false)) {
        size_t longest_bytes = 0;
        NK_LIST_FOR_EACH (struct subscription, subscription, &user->with_queue, queue_link) {
            longest_bytes = nk_max_size(longest_bytes, subscription->queue.bytes);
        }

        /* Free more than is necessary, so that the next event does not repeat this search. */
        size_t target_bytes = user->queues.bytes - user->queues.bytes / 8;
        NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &user->with_queue, queue_link) {
            if (user->queues.bytes >= target_bytes &&
                subscription->queue.bytes >= longest_bytes / 2) {
                overflow_queue(subscription);
            }
        }
    }
}

/* Returns the queue element for an event, which the offered copy refers to. Subscriptions with
 * different ranges do not share elements, because their chains would diverge at every event. */
static struct queued_event *element_of_event(const struct subscription *subscription,
                                             struct offered_event *offered)
{
    struct watch_user *user = subscription->user;
    bool keys_only = subscription->request.keys_only;
    struct nk_key_range range = subscription->request.range;
    struct nk_key_range *queued_range = &user->offered.queued_ranges[keys_only];
    struct queued_event **queued = &user->offered.queued[keys_only];
    if (*queued == NULL || !nk_bytes_equal(queued_range->start, range.start) ||
        !nk_bytes_equal(queued_range->end, range.end)) {
        queued_event_unref(&user->queues, *queued);
        *queued = queued_event_new(&user->queues, buffer_of_event(subscription, offered),
                                   offered->shard, offered->index);
        *queued_range = range;
    }
    return *queued;
}

static void queue_event(struct subscription *subscription, struct offered_event *offered)
{
    struct watch_user *user = subscription->user;
    if (event_queue_is_empty(&subscription->queue)) {
        nk_list_append(&user->with_queue, &subscription->queue_link);
    }
    event_queue_push(&user->queues, &subscription->queue, element_of_event(subscription, offered));
    subscription_mark_changed(subscription);
    if (subscription->queue.bytes > subscription->context->queue_bytes_max) {
        overflow_queue(subscription);
    }
    enforce_queue_budget(user, &subscription->watch->charge);
}

static bool waits_for_initial_state(const struct subscription *subscription)
{
    return subscription->state == SUBSCRIPTION_SCANNING;
}

/* Returns whether the backlog remains so small that it needs no permission from the budget. A
 * client that keeps up therefore receives small events however full the budget is. */
static bool remains_small(const struct subscription *subscription, size_t entry_size)
{
    int64_t backlog_bytes = subscription_backlog_bytes(subscription);
    return backlog_bytes < watch_window_bytes(subscription->watch) &&
           (size_t)backlog_bytes + entry_size <= GATEWAY_SMALL_RESPONSE_BYTES;
}

bool subscription_begin_entry(struct subscription *subscription, size_t size)
{
    subscription->queues_entry =
        waits_for_initial_state(subscription) || !event_queue_is_empty(&subscription->queue) ||
        !(remains_small(subscription, size) || make_space_for_entry(subscription));
    if (subscription->queues_entry) {
        return !subscription->overflowed;
    }
    flush_if_large(subscription);
    return true;
}

void subscription_add_event(struct subscription *subscription, struct offered_event *offered)
{
    if (subscription->queues_entry) {
        queue_event(subscription, offered);
    } else {
        send_event(subscription, offered);
    }
}

static void send_queued_entry(struct subscription *subscription)
{
    const struct queued_event *queued = event_queue_first(&subscription->queue);
    const struct queued_event first = *queued;
    flush_if_large(subscription);
    while (queued != NULL && queued->shard == first.shard && queued->index == first.index) {
        send_buffer(subscription, queued->buffer);
        pop_queued_event(subscription);
        queued = event_queue_first(&subscription->queue);
    }
}

static void set_counted_as_lagging(struct subscription *subscription, bool lagging)
{
    nk_gauge_add(&subscription->context->lagging,
                 (int64_t)lagging - (int64_t)subscription->counted_as_lagging);
    subscription->counted_as_lagging = lagging;
}

void subscription_drain_queue(struct subscription *subscription)
{
    while (!event_queue_is_empty(&subscription->queue) && !waits_for_initial_state(subscription) &&
           make_space_for_entry(subscription)) {
        send_queued_entry(subscription);
    }
    set_counted_as_lagging(subscription, subscription_is_lagging(subscription));
}

void subscription_release(struct subscription *subscription)
{
    free_cursors(subscription);
    while (!event_queue_is_empty(&subscription->queue)) {
        pop_queued_event(subscription);
    }
    set_counted_as_lagging(subscription, false);
    seal_tail(subscription);
    free_response(subscription);
    nk_buf_deinit(&subscription->page_token);

    /* From now on, key_watches_consumed finds no backlog and has no effect. */
    atomic_store(&subscription->watch->backlog_bytes, 0);
}
