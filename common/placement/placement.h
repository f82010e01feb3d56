#pragma once

/* Decides which stores host the replicas of a shard. The functions are pure, so every node computes
 * the same plan from the same input.
 *
 * Raft group membership is changed in small steps so that the group remains available. A new
 * replica joins as a learner, and all learners that have caught up are promoted together. A
 * two-replica group has one voter and one learner, because with two voters the failure of either
 * replica would block writes. */

#include "common/base/bytes.h"
#include "common/placement/caught_up.h"
#include "common/placement/copy_grace.h"
#include "common/placement/planner.h"

#define PLACEMENT_REPLICAS_MAX    PLANNER_REPLICAS_MAX

/* The replication factor of the system shard until the cluster has a registry. */
#define PLACEMENT_SYSTEM_REPLICAS ((uint32_t)5)

/* A store that hosts replicas or could host them. */
struct placement_store {
    uint64_t id;

    /* The failure domain. A store whose zone is NULL or "" is its own zone. */
    const char *zone;
    size_t replica_count;

    /* Set if the store cannot accept a replica now, for example because it is unreachable. Its zone
     * still counts in the groups that it belongs to. */
    bool excluded;

    /* The size of the largest replica that the store would accept for a repair. */
    uint64_t space_bytes;

    /* The size that the store's replicas may reach below its high watermark, and their current
     * size. */
    uint64_t capacity_bytes;
    uint64_t used_bytes;
};

struct placement_replica {
    uint64_t store;

    /* True for a voter, and false for a learner. */
    bool voter;

    /* Whether the replica has caught up with the leader (caught_up.h). */
    bool caught_up;

    /* Whether the replica is permanently gone, for example because its data was lost. */
    bool lost;
};

struct placement_plan {
    struct placement_replica replicas[PLACEMENT_REPLICAS_MAX];
    size_t count;

    /* The store whose replica the group's new learner is to replace, or 0. */
    uint64_t leaving;

    /* A human-readable reason for the change, or NULL if no change is needed. */
    const char *reason;
};

/* Returns the plan's replica on a store, or NULL. */
const struct placement_replica *placement_find(const struct placement_plan *plan, uint64_t store);

/* Returns the initial replicas of a Raft group, and adds them to the replica counts in `stores`.
 * The first replica is placed on stores[first] and is always a voter. `factor` is the replication
 * factor. */
struct placement_plan placement_initial(uint32_t shard, uint32_t factor, size_t first,
                                        struct placement_store *stores, size_t store_count);

/* Returns the next membership change needed to bring a group from its `current` replicas to
 * `factor` replicas. `current_count` is at most PLACEMENT_REPLICAS_MAX. The caller must commit each
 * change before requesting the next one. A replica is added only on a store that has space for
 * `size_bytes`.
 *
 * A lost voter is removed after a replacement has been added. If no store is available for a
 * replacement, the lost voter is still removed, provided that the remaining voters form a quorum.
 * Surplus learners, such as those left behind by an interrupted move, are also removed. */
struct placement_plan placement_grow(uint32_t shard, uint64_t size_bytes, uint32_t factor,
                                     const struct placement_store *stores, size_t store_count,
                                     const struct placement_replica *current, size_t current_count);

/* Returns the next step in moving a replica from the store `from` to the store `to`. The old
 * replica is removed in the same configuration change that promotes the new one. */
struct placement_plan placement_move(uint64_t from, uint64_t to,
                                     const struct placement_replica *current, size_t current_count);

/* Returns the group without the replica on the store `from`. The plan has no reason if the group
 * needs that replica to reach `factor`, or if the replica has caught up and another voter has not.
 * If two replicas remain, one of them becomes a learner, but never the replica on `leader`. */
struct placement_plan placement_shrink(uint64_t from, uint32_t factor, uint64_t leader,
                                       const struct placement_plan *current);

/* Chooses the source store for a replica move to `to` when the request does not specify a source.
 * Returns the store of the voter with the lowest rendezvous weight, so the result does not change
 * during the move. */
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
