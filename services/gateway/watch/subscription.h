#pragma once

/* The state of one key watch, and the delivery of its responses. This header is private to the
 * watch directory.
 *
 * A subscription is normally *attached* to the live feed in all of its shards, and needs no state
 * per shard. Events that it cannot send yet wait in its *queue*. A shard is *detached* if the
 * subscription resumes from a token or its queue has overflowed. The shard then has its own cursor,
 * which is always behind the live feed, until catch_up.c has read the missed entries. */

#include "common/base/heap.h"
#include "services/gateway/watch/event_queue.h"
#include "services/gateway/watch/feed.h"
#include "services/gateway/watch/messages.h"
#include "services/gateway/watch/range_index.h"

enum subscription_state {
    /* The subscription has no position until the live feed has passed its first barrier. */
    SUBSCRIPTION_OPENING,

    /* The initial state is being sent. Events are queued. */
    SUBSCRIPTION_SCANNING,

    /* Events are delivered. `synced` is sent when no barrier is pending and the subscription is
     * not lagging. */
    SUBSCRIPTION_SYNCING,
    SUBSCRIPTION_SYNCED,

    /* The watch will be closed at the end of the tick. */
    SUBSCRIPTION_FAILED,
};

enum job_kind { JOB_SCAN, JOB_FEED, JOB_KIND_COUNT };

/* One user's part of a struct backfill_jobs. */
struct job_queue {
    /* The subscriptions that wait for a job, and the link in backfill_jobs.queues. */
    struct nk_list ready;
    struct nk_list link;

    /* A group counts for every user that has a member in it. */
    size_t running_count;
};

/* One user's copy of the event that is being offered. */
struct offered_copy {
    /* The encoded event with and without its value. Each is created when it is first needed. */
    struct watch_buffer *buffers[2];

    /* For each encoding, the element that was queued last and the range of its subscription. The
     * following subscriptions with that range share the element. */
    struct queued_event *queued[2];
    struct nk_key_range queued_ranges[2];

    /* The next user that has a copy, or NULL. */
    struct watch_user *next;
};

/* The state that the subscriptions of one user share. */
struct watch_user {
    nk_user_id id;
    size_t subscription_count;
    struct watch_pool *pool;
    struct offered_copy offered;

    /* The memory of the queues, and the subscriptions whose queue is not empty. */
    struct queue_memory queues;
    struct nk_list with_queue;
    struct job_queue jobs[JOB_KIND_COUNT];
};

/* The state that all subscriptions of a gateway share. */
struct subscription_context {
    struct feed_context feeds;
    struct feed *live;

    /* The cluster ID and the recovery counter under which the positions are valid. */
    const uint8_t *cluster_id;
    uint64_t recovery;

    /* The subscriptions that wait for a barrier, and those whose output, state or cursors have
     * changed in this tick. */
    struct nk_list awaiting_barrier;
    struct nk_list changed;

    /* Numbers the entries that the feeds deliver. */
    uint64_t entry_number;

    /* The limit of subscription.queue.bytes. */
    size_t queue_bytes_max;
    struct nk_counter events;
    struct nk_counter overflows;
    struct nk_gauge lagging;
};

/* An event that is being offered to one or more subscriptions. The caller sets the first three
 * fields, zeroes the last, and calls offered_event_release before it offers another event. */
struct offered_event {
    struct watch_event event;
    uint32_t shard;
    uint64_t index;

    /* The first user that has a copy of the event, or NULL. */
    struct watch_user *users;
};

struct subscription {
    struct subscription_context *context;
    struct gateway_watch *watch;
    struct watch_user *user;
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

    /* The number of the last entry that matched, and whether its events are queued. */
    uint64_t entry_number;
    bool queues_entry;

    /* The events that precede the cursors but have not been sent. */
    struct event_queue queue;
    struct nk_list queue_link;

    /* Set from an overflow of the queue until all shards are attached again. During that time, the
     * queue is not used, and the history is read only as fast as the client consumes events. */
    bool overflowed;

    /* Whether the subscription is counted in subscription_context.lagging. */
    bool counted_as_lagging;

    /* The response that is being built has `response_size` bytes. It consists of the buffers to
     * which `parts` holds references, followed by `tail`. */
    struct nk_buf parts;
    struct nk_buf tail;
    size_t response_size;

    /* Whether the output has had events since the last token. */
    bool has_new_events;

    /* The fields in this group belong to key_watches.c. */
    struct nk_list link;
    struct nk_list shard_link;
    struct range_node index_node;

    /* The fields in this group belong to token_issuer.c. */
    struct nk_heap_node token_timer;
    uint64_t token_sent_us;

    /* Set if the last token may soon leave the history. token_issuer.c replaces the token as soon
     * as the subscription has caught up and has space for it. */
    bool token_is_stale;

    /* The fields in this group belong to backfill.c and catch_up.c. */
    struct nk_list backfill_link;
    struct nk_list wait_link;
    struct backfill_job *job;
    struct catch_up_member *member;
    struct nk_buf page_token;

    uint8_t range_end[];
};

/* Adds the subscription to the list `changed`, so that it is examined at the end of the tick. */
void subscription_mark_changed(struct subscription *subscription);

/* Records an error, unless the subscription has already failed. If the client can resume after the
 * error, first sends a final token. The watch is closed at the end of the tick, so this function is
 * safe to call during any iteration. */
void subscription_fail(struct subscription *subscription, enum nk_err err, const char *message);

/* Fails a subscription with an error from feed_options.failed. */
void subscription_fail_shard(struct subscription *subscription, uint32_t shard, enum nk_err err);

/* Starts a barrier in the live feed, and adds the subscription to the list `awaiting_barrier`. */
void subscription_await_barrier(struct subscription *subscription);

/* ---- Cursors ---- */

/* Returns the subscription's own cursor, or FEED_CURSOR_NONE if the shard is attached. */
uint64_t subscription_cursor(const struct subscription *subscription, uint32_t shard);

/* Detaches a shard or moves its cursor, or attaches the shard if `cursor` is FEED_CURSOR_NONE.
 * Fails a resuming subscription if its cursors do not fit into the budget. */
void subscription_set_cursor(struct subscription *subscription, uint32_t shard, uint64_t cursor);

/* Returns whether the subscription has queued events or detached shards. */
bool subscription_is_lagging(const struct subscription *subscription);

/* Returns whether a token would be of use to the client. That is the case after `synced`, and
 * whenever a resumed watch has sent events. */
bool subscription_can_issue_token(const struct subscription *subscription);

/* Appends the resume token for the end of the output so far. Takes time proportional to the number
 * of shards and the length of the queue. */
void subscription_encode_token(const struct subscription *subscription, struct nk_buf *out);

/* ---- Output ---- */

/* Returns the backlog at which a watch accepts no more events, and the backlog below which it
 * starts to catch up. Thread-safe. */
int64_t watch_window_bytes(const struct gateway_watch *watch);
int64_t watch_resume_bytes(const struct gateway_watch *watch);

/* Returns the size of the output that the frontend has not consumed. */
int64_t subscription_backlog_bytes(const struct subscription *subscription);

/* Returns whether the budget has no memory for more output of the subscription. May reclaim stalled
 * work to make space. */
bool subscription_is_throttled(const struct subscription *subscription);

/* Returns whether the subscription's window is full or the subscription is throttled. */
bool subscription_is_full(const struct subscription *subscription);

/* Starts a log entry, whose events are sent in one response. `size` is the size of all its
 * events. Returns false if the subscription can neither send nor queue the entry. */
bool subscription_begin_entry(struct subscription *subscription, size_t size);

/* Sends or queues an event of the current entry. This may overflow the queue of any subscription.
 * The cursors of that subscription then move back to before its queued events, and the caller must
 * not add the rest of the entry to it. */
void subscription_add_event(struct subscription *subscription, struct offered_event *offered);
void offered_event_release(struct offered_event *offered);

/* Sends a packed KeyValue of the initial state as a PUT event. */
void subscription_add_initial_key(struct subscription *subscription, struct nk_bytes key_value);

/* Sends queued entries until the subscription is full, and updates the number of lagging
 * subscriptions. Must not be called while an entry is being added. */
void subscription_drain_queue(struct subscription *subscription);

/* Adds a resume token, and the `synced` flag if `synced` is set. */
void subscription_add_token(struct subscription *subscription, struct nk_bytes token, bool synced);

/* Passes the response to the frontend, unless it is empty. */
void subscription_flush(struct subscription *subscription);

/* Frees the cursors, the queue and the response that is being built. */
void subscription_release(struct subscription *subscription);
