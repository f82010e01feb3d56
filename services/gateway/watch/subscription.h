#pragma once

/* The state of one key watch, and the delivery of its responses. This header is private to the
 * watch directory.
 *
 * A subscription is normally *attached* to the live feed in all of its shards. Its position is then
 * the feed's position, so it needs no state per shard. If it cannot accept a matching entry, it is
 * *detached* from that shard and gets its own cursor, which is always behind the live feed.
 * backfill.c reads the missed entries and attaches the shard again. */

#include "common/base/heap.h"
#include "services/gateway/watch/feed.h"
#include "services/gateway/watch/messages.h"
#include "services/gateway/watch/range_index.h"
#include "services/gateway/watch/usage.h"

/* Responses and cursors have separate budgets, because a subscription needs cursors precisely when
 * there is no memory for its responses. */
#define RESPONSES_BYTES_MAX ((int64_t)NK_KEY_WATCH_BYTES_MAX / 2)
#define CURSORS_BYTES_MAX   (NK_KEY_WATCH_BYTES_MAX / 2)

enum subscription_state {
    /* The subscription has no position until the live feed has passed its first barrier. */
    SUBSCRIPTION_OPENING,

    /* The initial state is being sent. Matching entries detach their shards. */
    SUBSCRIPTION_SCANNING,

    /* Events are delivered. `synced` is sent when no barrier is pending and no shard is
     * detached. */
    SUBSCRIPTION_SYNCING,
    SUBSCRIPTION_SYNCED,

    /* The watch will be closed at the end of the tick. */
    SUBSCRIPTION_FAILED,
};

/* The state that all subscriptions of a gateway share. */
struct subscription_context {
    struct feed_context feeds;
    struct feed *live;

    /* The recovery counter under which the positions of the subscriptions are valid. */
    uint64_t recovery;

    /* The subscriptions that wait for a barrier, and those whose output, state or cursors have
     * changed in this tick. */
    struct nk_list awaiting_barrier;
    struct nk_list changed;

    /* Numbers the entries that the feeds deliver. */
    uint64_t entry_number;

    /* The sum of the backlogs. Frontend threads decrease it. */
    _Atomic int64_t response_bytes;
    struct usage_table usage;
    size_t cursor_bytes;
    struct nk_counter events;
    struct nk_gauge lagging;
};

struct subscription {
    struct subscription_context *context;
    struct gateway_watch *watch;
    struct watch_usage usage;
    enum subscription_state state;

    /* The error, if the state is SUBSCRIPTION_FAILED. The message is in `watch->text`. */
    enum nk_err err;

    /* The request borrows the watch's message and `range_end`. */
    struct watch_request request;
    struct shard_span shards;

    /* The barrier, if `barrier_link` is in the list `awaiting_barrier`. */
    uint64_t barrier;
    struct nk_list barrier_link;
    struct nk_list changed_link;

    /* One cursor for each of `shards`, which is FEED_CURSOR_NONE if the shard is attached. The
     * array is NULL if no shard is detached. */
    uint64_t *cursors;
    uint32_t detached_count;

    /* The response that is being built, and the number of the last entry that matched. */
    struct nk_buf response;
    uint64_t entry_number;

    /* The total size of the output so far, and whether it has had events since the last token. */
    uint64_t output_bytes;
    bool has_new_events;

    /* The fields in this group belong to key_watches.c. */
    struct nk_list link;
    struct nk_list shard_link;
    struct range_node index_node;
    uint64_t checked_output_bytes;

    /* The fields in this group belong to token_issuer.c. */
    struct nk_heap_node token_timer;
    uint64_t token_sent_us;

    /* The fields in this group belong to backfill.c. */
    struct nk_list backfill_link;
    struct backfill_job *job;
    struct nk_buf page_token;

    uint8_t range_end[];
};

/* Adds the subscription to the list `changed`, so that it is examined at the end of the tick. */
void subscription_mark_changed(struct subscription *subscription);

/* Records an error, unless the subscription has already failed. The watch is closed at the end of
 * the tick, so this function is safe to call during any iteration. */
void subscription_fail(struct subscription *subscription, enum nk_err err, const char *message);

/* Fails a subscription with an error from feed_options.failed. */
void subscription_fail_shard(struct subscription *subscription, uint32_t shard, enum nk_err err);

/* Starts a barrier in the live feed, and adds the subscription to the list `awaiting_barrier`. */
void subscription_await_barrier(struct subscription *subscription);

/* ---- Cursors ---- */

/* Returns the subscription's own cursor, or FEED_CURSOR_NONE if the shard is attached. */
uint64_t subscription_cursor(const struct subscription *subscription, uint32_t shard);

/* Detaches a shard or moves its cursor, or attaches the shard if `cursor` is FEED_CURSOR_NONE.
 * Fails the subscription if the budget for cursors is exhausted. */
void subscription_set_cursor(struct subscription *subscription, uint32_t shard, uint64_t cursor);

/* ---- Output ---- */

/* Returns the backlog at which a watch accepts no more events, and the backlog below which it
 * starts to catch up. Thread-safe. */
int64_t watch_window_bytes(const struct gateway_watch *watch);
int64_t watch_resume_bytes(const struct gateway_watch *watch);

/* Returns the size of the output that the frontend has not consumed. */
int64_t subscription_backlog_bytes(const struct subscription *subscription);

/* Returns whether the gateway's budget is full, or its remainder is reserved for other clients. */
bool subscription_is_throttled(const struct subscription *subscription);

/* Returns whether the subscription's window is full or the subscription is throttled. */
bool subscription_is_full(const struct subscription *subscription);

/* These functions add the events of one entry, which are sent in one response. */
void subscription_begin_entry(struct subscription *subscription);
void subscription_add_event(struct subscription *subscription, const struct watch_event *event);

/* Adds a resume token, and the `synced` flag if `synced` is set. */
void subscription_add_token(struct subscription *subscription, struct nk_bytes token, bool synced);

/* Passes the response to the frontend, unless it is empty. */
void subscription_flush(struct subscription *subscription);

/* Frees the cursors and the buffers, and returns the backlog to the gateway's budget. */
void subscription_release(struct subscription *subscription);
