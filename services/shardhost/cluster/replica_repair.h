#pragma once

/* Each leader maintains its own group: it replaces lost replicas, adds replicas up to the
 * replication factor, carries out moves, and transfers leadership to even out the load.
 *
 * The module is level-triggered. It reviews all groups that this host leads at regular intervals
 * and derives the next step from their present state, so a missed event only causes a delay. All
 * functions must be called on the event loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/units.h"

struct host;
struct replica;

#define REPLICA_REPAIR_REASONS_MAX  ((size_t)12)
#define REPLICA_REPAIR_JOIN_WAIT_US (3 * NK_US_PER_SEC)

/* The zero value is the initial state. Times are on the monotonic clock. */
struct replica_repair {
    /* The time of the next review. */
    uint64_t due_us;

    /* The earliest time of the next review that also balances leaders. */
    uint64_t balance_due_us;

    /* A hash of the leader counts of all stores at the last review, and when it last changed. */
    uint64_t leader_counts_hash;
    uint64_t leader_counts_changed_us;

    /* The time at which a configuration change was last proposed. */
    uint64_t changed_us;

    /* Until this time, no replica is placed while an active store is unreachable. */
    uint64_t join_wait_us;

    /* The configuration changes since the last summary in the log, counted by reason. */
    struct {
        const char *reason;
        size_t count;
    } unlogged[REPLICA_REPAIR_REASONS_MAX];
    uint64_t log_due_us;
};

/* Reviews the groups and sets due_us. Call it when due_us has passed. */
void replica_repair_tick(struct host *host);

/* Requests that the shard, which this host leads, get a replica on the store `to` in place of the
 * one on `from`. The request expires after REPLICA_MOVE_US unless it is repeated, and an incomplete
 * copy is then removed. A move therefore needs no durable record and ends when its caller stops. */
void replica_repair_move(struct replica *replica, uint64_t from, uint64_t to);

/* Reports that the registry has a new active store. Replicas are not placed until this host has a
 * link to the store or REPLICA_REPAIR_JOIN_WAIT_US has passed, so that the store receives its
 * share. */
static inline void replica_repair_await_store(struct replica_repair *repair, uint64_t now_us)
{
    repair->join_wait_us = now_us + REPLICA_REPAIR_JOIN_WAIT_US;
}

/* Schedules a review within a second, because something may have changed. */
static inline void replica_repair_wake(struct replica_repair *repair)
{
    if (repair->due_us > repair->balance_due_us) {
        repair->due_us = repair->balance_due_us;
    }
}

/* Schedules a review for the next event loop iteration. */
static inline void replica_repair_wake_now(struct replica_repair *repair)
{
    repair->due_us = 0;
}
