#include "services/gateway/watch/subscription.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "services/gateway/request/status.h"

#define DEFAULT_WINDOW_BYTES     ((int64_t)NK_MIB)

/* The last quarter of the budget is reserved for connections whose backlog is less than
 * SMALL_BACKLOG_BYTES, and the last eighth for such hosts. A client that stops reading therefore
 * cannot fill the budget, regardless of its number of watches. */
#define CONNECTION_RESERVE_BYTES (RESPONSES_BYTES_MAX / 4)
#define HOST_RESERVE_BYTES       (RESPONSES_BYTES_MAX / 8)
#define SMALL_BACKLOG_BYTES      ((int64_t)NK_MIB)

/* A response of this size is sent before another entry is added. */
#define RESPONSE_BYTES_SOFT      ((size_t)(256 * NK_KIB))

/* The largest token and the framing around it. */
#define TOKEN_BYTES_MAX          (NK_SHARDS_MAX * NK_VARINT_BYTES_MAX + NK_KIB)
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

static void allocate_cursors(struct subscription *subscription)
{
    subscription->cursors = nk_alloc(cursors_size(subscription));
    for (uint32_t i = 0; i < subscription->shards.count; i++) {
        subscription->cursors[i] = FEED_CURSOR_NONE;
    }
    subscription->context->cursor_bytes += cursors_size(subscription);
    nk_gauge_add(&subscription->context->lagging, 1);
}

static void free_cursors(struct subscription *subscription)
{
    if (subscription->cursors != NULL) {
        nk_free(subscription->cursors);
        subscription->cursors = NULL;
        subscription->context->cursor_bytes -= cursors_size(subscription);
        nk_gauge_add(&subscription->context->lagging, -1);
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
    if (cursor == previous) {
        return;
    }
    if (subscription->cursors == NULL) {
        if (subscription->context->cursor_bytes + cursors_size(subscription) > CURSORS_BYTES_MAX) {
            subscription_fail(subscription, NK_BUSY,
                              "too many watches are catching up on this gateway");
            return;
        }
        allocate_cursors(subscription);
    }
    subscription->cursors[shard - subscription->shards.first] = cursor;
    if (previous == FEED_CURSOR_NONE) {
        subscription->detached_count++;
    } else if (cursor == FEED_CURSOR_NONE && --subscription->detached_count == 0) {
        free_cursors(subscription);
    }
    subscription_mark_changed(subscription);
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

/* Counts the bytes that have been appended to the response since it had `previous_size`. */
static void count_output(struct subscription *subscription, size_t previous_size)
{
    size_t size = subscription->response.size - previous_size;
    subscription->output_bytes += size;
    atomic_fetch_add(&subscription->watch->backlog_bytes, (int64_t)size);
    atomic_fetch_add(&subscription->context->response_bytes, (int64_t)size);
    usage_update(&subscription->context->usage, &subscription->usage);
    subscription_mark_changed(subscription);
}

bool subscription_is_throttled(const struct subscription *subscription)
{
    int64_t reserved_bytes = 0;
    if (subscription->usage.connection->bytes >= SMALL_BACKLOG_BYTES) {
        reserved_bytes = CONNECTION_RESERVE_BYTES;
    } else if (subscription->usage.host->bytes >= SMALL_BACKLOG_BYTES) {
        reserved_bytes = HOST_RESERVE_BYTES;
    }
    return atomic_load(&subscription->context->response_bytes) >=
           RESPONSES_BYTES_MAX - reserved_bytes;
}

bool subscription_is_full(const struct subscription *subscription)
{
    return subscription_backlog_bytes(subscription) >= watch_window_bytes(subscription->watch) ||
           subscription_is_throttled(subscription);
}

void subscription_begin_entry(struct subscription *subscription)
{
    if (subscription->response.size >= RESPONSE_BYTES_SOFT) {
        subscription_flush(subscription);
    }
}

void subscription_add_event(struct subscription *subscription, const struct watch_event *event)
{
    if (NK_BUG_INJECTED(txn_events_split)) {
        subscription_flush(subscription);
    }
    size_t previous_size = subscription->response.size;
    watch_response_add_event(&subscription->response, event, subscription->request.keys_only);
    count_output(subscription, previous_size);
    subscription->has_new_events = true;
    nk_counter_add(&subscription->context->events, 1);
}

void subscription_add_token(struct subscription *subscription, struct nk_bytes token, bool synced)
{
    size_t previous_size = subscription->response.size;
    if (synced) {
        watch_response_add_synced(&subscription->response);
    }
    watch_response_add_token(&subscription->response, token);
    count_output(subscription, previous_size);
    subscription->has_new_events = false;
}

void subscription_flush(struct subscription *subscription)
{
    if (subscription->response.size > 0) {
        subscription->watch->changed(subscription->watch, nk_buf_bytes(&subscription->response));
        nk_buf_deinit(&subscription->response);
    }
}

void subscription_release(struct subscription *subscription)
{
    free_cursors(subscription);
    nk_buf_deinit(&subscription->response);
    nk_buf_deinit(&subscription->page_token);
    usage_remove(&subscription->context->usage, &subscription->usage);

    /* From now on, key_watches_consumed finds no backlog and leaves the budget unchanged. */
    int64_t backlog_bytes = atomic_exchange(&subscription->watch->backlog_bytes, 0);
    atomic_fetch_sub(&subscription->context->response_bytes, backlog_bytes);
}
