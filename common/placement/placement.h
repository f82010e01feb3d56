#pragma once

/* Which stores hold the replicas of a shard, as a function: (stores, replicas, settings) -> the
 * next change.  No I/O, clock or thread; the same input gives the same plan on every node.
 *
 * A group changes in small steps, and each leaves it able to serve: a new replica is a learner
 * until it has caught up, then all learners become voters at once.  Two replicas are one voter and
 * one learner: with two voters, the death of either would stop all writes. */

#include "common/base/bytes.h"

#define PLACEMENT_REPLICAS_MAX    ((size_t)7)

/* The replication factor of the system shard. */
#define PLACEMENT_SYSTEM_REPLICAS ((uint32_t)5)

struct placement_replica {
    uint64_t store;
    bool voter;     /* else a learner */
    bool caught_up; /* it has nearly the whole log */
    bool lost;      /* its data is, so it never comes back */
};

struct placement_plan {
    struct placement_replica replicas[PLACEMENT_REPLICAS_MAX];
    size_t count;
    const char *reason; /* for people; NULL: nothing has to change */
};

/* Returns the replicas with which a group starts. The first replica is on the store `first` and
 * always votes. `stores` lists the eligible stores in any order, including `first`. `factor` is the
 * replication factor. */
struct placement_plan placement_begin(uint32_t shard, uint32_t factor, uint64_t first,
                                      const uint64_t *stores, size_t store_count);

/* The next step towards `factor` replicas, for a group that has those of `now`, at most
 * PLACEMENT_REPLICAS_MAX.  Lost ones leave the group when others have taken their place, or, if no
 * store can, when the rest can decide without them; and so do copies that a move has left.  One
 * step at a time: the next one is asked for when this one is committed. */
struct placement_plan placement_grow(uint32_t shard, uint32_t factor, const uint64_t *stores,
                                     size_t store_count, const struct placement_replica *now,
                                     size_t now_count);

/* The next step of a move: the store `to` gets a replica in place of the one on `from`.  That one
 * leaves in the same change in which the new one gets its vote. */
struct placement_plan placement_move(uint64_t from, uint64_t to,
                                     const struct placement_replica *now, size_t now_count);

/* Which store gives its place to a replica on `to`, if the request does not say it: that of the
 * voter that the shard likes least.  The answer is the same in each step of the move. */
uint64_t placement_displaced(uint32_t shard, uint64_t to, const struct placement_replica *now,
                             size_t now_count);

/* How many shards a live store leads. */
struct placement_load {
    uint64_t store;
    size_t leads;
};

/* To which voter of a shard its leader, on the store `from`, should hand over so that all stores
 * lead about as many; 0: to none. */
uint64_t placement_hand_over(uint64_t from, const struct placement_load *loads, size_t load_count,
                             const struct placement_replica *replicas, size_t replica_count);
