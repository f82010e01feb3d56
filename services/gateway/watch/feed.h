#pragma once

/* A feed reads the events of a set of shards with the protocol in watch.proto. It keeps a cursor
 * for each shard and at most one poll at each shardhost, and delivers each entry after a cursor
 * exactly once, in log order. It reads from a shard's leader. If the leader lacks the history, it
 * reads from the other replicas until the leader can continue.
 *
 * A *live* feed follows its shards indefinitely with long polls. It considers a shard to be making
 * progress only while a confirmed leader responds, so a deposed leader cannot stall it unnoticed.
 * Any other feed only reads existing history, and makes progress when a cursor advances or other
 * shards have filled the response.
 *
 * Responses are processed in feed_tick, so the callbacks never run inside the dispatcher. All
 * functions must be called on the event loop thread. */

#include "common/base/arena.h"
#include "common/env/meter.h"
#include "services/gateway/routing/dispatcher.h"
#include "services/gateway/watch/range_cover.h"

#define FEED_CURSOR_NONE UINT64_MAX

/* A shard fails with NK_INTERRUPTED after this long without progress. */
#define FEED_STALL_US    ((uint64_t)(5 * NK_US_PER_SEC))

/* Offering an event to a watch takes about as long as copying this many bytes. */
#define FEED_MATCH_WORK  64

/* The state that all feeds of a gateway share. */
struct feed_context {
    struct gateway_dispatcher *dispatcher;
    const struct gateway_router *router;
    const struct nk_log *log;
    uint32_t total_shards;

    /* The time of the current tick. */
    uint64_t now_us;

    /* Set when a request has completed, and another tick is therefore due. The owner clears it. */
    bool tick_due;

    /* The work that may still be done (GATEWAY_STEP_WORK), which the `entry` callbacks reduce. When
     * it is used up, the rest of a response waits for the next tick. A live feed renews it for each
     * response, and the owner renews it in each tick. */
    int64_t work;

    /* The highest recovery counter that any shardhost has reported. */
    uint64_t recovery;

    /* Holds the most recently decoded response. */
    struct nk_arena arena;
    struct nk_counter polls;
};

struct feed_options {
    struct feed_context *context;
    bool live;

    /* The ranges to read, which are borrowed. Changes apply to the polls that are sent afterward.
     * The cover must not be empty while the feed has shards. */
    const struct range_cover *cover;

    /* Delivers the validated events of an entry (WatchEntry.events). The shard's cursor is still
     * before `index`. The callback must not add shards to this feed or remove them. */
    void (*entry)(void *ctx, uint32_t shard, uint64_t index, struct nk_bytes events);

    /* If not NULL, called in each tick in which a cursor has advanced. It may remove the shard. */
    void (*advanced)(void *ctx, uint32_t shard, uint64_t cursor);

    /* If not NULL, called when the leader lacks the events after the cursor, and the feed has to
     * wait for a replica that may have them. The callback must not add or remove shards. */
    void (*history_missing)(void *ctx, uint32_t shard);

    /* Reports NK_OUT_OF_RANGE if no replica has the events after the cursor, or NK_INTERRUPTED if
     * the shard has stalled. The feed then discards the cursor and starts again from the leader's
     * position. The callback must not add or remove shards. */
    void (*failed)(void *ctx, uint32_t shard, enum nk_err err);
    void *ctx;
};

struct feed;

/* Creates a feed without shards. */
void feed_open(const struct feed_options *options, struct feed **out_feed);

/* Cancels the polls, frees the feed and sets *feed to NULL. Does nothing if *feed is NULL. */
void feed_close(struct feed **feed);

/* Starts reading a shard after `cursor`, or at the leader's position if `cursor` is
 * FEED_CURSOR_NONE. Does nothing if the feed already has the shard. */
void feed_add_shard(struct feed *feed, uint32_t shard, uint64_t cursor);
void feed_remove_shard(struct feed *feed, uint32_t shard);
uint32_t feed_shard_count(const struct feed *feed);

/* Discards all cursors and adopts the recovery counter of the context. A feed ignores responses
 * whose counter differs from the one that it has adopted. */
void feed_restart(struct feed *feed);

/* Returns the cursor of a shard, or FEED_CURSOR_NONE if it has none. */
uint64_t feed_cursor(const struct feed *feed, uint32_t shard);

/* Starts a barrier in a live feed, and returns its number. Numbers never decrease or equal 0. When
 * feed_last_barrier has reached this number for a shard, the feed has delivered every entry that
 * was committed before this call, and all further entries are read with the ranges that the cover
 * had at this call or later. */
uint64_t feed_start_barrier(struct feed *feed);
uint64_t feed_last_barrier(const struct feed *feed, uint32_t shard);

/* Returns true if writes have overwritten a quarter of the history of any shardhost since the last
 * call that returned true. Positions from before that call should then be replaced. */
bool feed_take_history_turnover(struct feed *feed);

/* Processes the responses and timeouts, and sends the polls that are due. Returns true if it has
 * processed a response. Takes constant time if there is nothing to do. */
bool feed_tick(struct feed *feed);

/* Returns the time of the next tick, unless feed_context.tick_due is set earlier. */
uint64_t feed_next_us(const struct feed *feed);
