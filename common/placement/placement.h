#pragma once

/* Decides which stores hold the replicas of a shard. The functions are pure, so every node computes
 * the same plan from the same input.
 *
 * A group changes in small steps that keep it available. A new replica joins as a learner, and all
 * learners that have caught up are promoted together. A group of two has one voter and one learner,
 * because with two voters the failure of either would block writes. */

#include "common/base/bytes.h"

#define PLACEMENT_REPLICAS_MAX    ((size_t)7)

/* The replication factor of the system shard. */
#define PLACEMENT_SYSTEM_REPLICAS ((uint32_t)5)

struct placement_replica {
    uint64_t store;

    /* True for a voter, and false for a learner. */
    bool voter;

    /* Whether the replica has almost the entire log. */
    bool caught_up;

    /* Whether the replica is permanently gone, for example because its data was lost. */
    bool lost;
};

struct placement_plan {
    struct placement_replica replicas[PLACEMENT_REPLICAS_MAX];
    size_t count;

    /* A human-readable reason for the change, or NULL if no change is needed. */
    const char *reason;
};

/* Returns the replicas with which a group starts. The first replica is on the store `first` and
 * always votes. `stores` lists the eligible stores in any order, including `first`. `factor` is the
 * replication factor. */
struct placement_plan placement_initial(uint32_t shard, uint32_t factor, uint64_t first,
                                        const uint64_t *stores, size_t store_count);

/* Returns the next step toward `factor` replicas for a group whose current replicas are `current`.
 * `current_count` is at most PLACEMENT_REPLICAS_MAX. The caller must commit each step before
 * requesting the next one.
 *
 * A lost voter is removed once it has been replaced. If no store can replace it, it is removed as
 * long as the remaining voters form a quorum. Surplus learners, such as those left by an
 * interrupted move, are also removed. */
struct placement_plan placement_grow(uint32_t shard, uint32_t factor, const uint64_t *stores,
                                     size_t store_count, const struct placement_replica *current,
                                     size_t current_count);

/* Returns the next step in moving a replica from the store `from` to the store `to`. The old
 * replica is removed in the same configuration change that promotes the new one. */
struct placement_plan placement_move(uint64_t from, uint64_t to,
                                     const struct placement_replica *current, size_t current_count);

/* Returns the store whose replica a move to `to` replaces if the request does not name a source.
 * This is the voter with the lowest rendezvous weight, so the result is stable throughout the
 * move. */
uint64_t placement_displaced(uint32_t shard, uint64_t to, const struct placement_replica *current,
                             size_t current_count);

/* The number of shards that a live store leads. */
struct placement_load {
    uint64_t store;
    size_t leader_count;
};

/* Returns the store to which the leader on `from` should transfer leadership in order to balance
 * the number of leaders per store, or 0 if no transfer is needed. */
uint64_t placement_leader_target(uint64_t from, const struct placement_load *loads,
                                 size_t load_count, const struct placement_replica *replicas,
                                 size_t replica_count);
