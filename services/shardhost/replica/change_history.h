#pragma once

/* The most recent changes of user keys in all replicas of this host, from which watches are served.
 *
 * The Raft log holds commands and not their outcomes, so the changes are recorded when entries are
 * applied. All shards share one ring buffer, and a new change evicts the oldest changes of any
 * shard. Each shard has a *floor*: the history contains every change that the replica has applied
 * after that log index. The floor rises only when a change of that shard is lost, so a shard that
 * is not written to stays complete however busy the other shards are.
 *
 * This module performs no I/O. All functions must be called on the event loop thread. */

#include "services/shardhost/engine/kv/kv.h"

struct change_history;

/* Creates a history for the shards below `shard_count`, whose floors are 0. The buffer is allocated
 * when the first change is recorded. */
struct change_history *change_history_new(uint32_t shard_count, size_t capacity_bytes);
void change_history_free(struct change_history **history);

/* Copies a change into the history. The changes of a shard must be recorded in log order. A change
 * that is larger than the whole buffer only raises the floor. KV_CHANGE_RESET discards the shard's
 * changes and sets the floor to the index of the change, which may be lower than before. */
void change_history_record(struct change_history *history, uint32_t shard,
                           const struct kv_change *change, uint64_t now_us);

uint64_t change_history_floor(const struct change_history *history, uint32_t shard);

/* Starts reading the changes of a shard after the log index `after`, which must not be below the
 * floor. Returns false if there are no such changes. The call visits one in 256 of those changes,
 * so a read that is abandoned early is cheap. There is only one read at a time, and recording a
 * change ends it. */
bool change_history_seek(struct change_history *history, uint32_t shard, uint64_t after);

/* Returns the next change in log order, or false at the end. The key and the value are valid until
 * the next change is recorded. */
bool change_history_next(struct change_history *history, struct kv_change *out_change);

/* Returns a counter that advances by `steps` each time the whole buffer is overwritten. */
uint64_t change_history_position(const struct change_history *history, uint64_t steps);

struct change_history_usage {
    size_t bytes;

    /* The age of the oldest change with a resolution of one second, or 0 if there is no change. */
    uint64_t age_s;
};
struct change_history_usage change_history_usage(const struct change_history *history,
                                                 uint64_t now_us);
