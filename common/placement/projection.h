#pragma once

/* The planner's private model of the cluster. The projection holds the load that each node will
 * have after the steps planned so far, and ranks nodes as sources and targets of the next step. */

#include "common/placement/planner.h"
#include "common/placement/target_rank.h"

struct projected_node {
    /* The position of the first node in the same zone. */
    uint16_t zone;
    bool up;

    /* Set if the node is lost or has been down for dead_after_ms. A dead node is never up. */
    bool dead;
    bool decommissioning;
    bool copies_stalled;

    /* Set if the node is active and up, and its disk is not full. */
    bool accepts_replicas;

    /* The number of replicas, including learners. */
    uint32_t replica_count;

    /* Set if the node has a learner that is not a member. Its capacity can then be too low, because
     * the shardhost counts a snapshot as other files while it is being installed. */
    bool receiving;

    /* The total size of the replicas, including learners, as their leaders measure them. */
    uint64_t replica_bytes;
    uint64_t capacity_bytes;

    /* The node's fair share of the data, and the size above which the node is overloaded. */
    uint64_t share_bytes;
    uint64_t overload_bytes;

    /* The space that remains below the limit for moves, below the high watermark and below the
     * limit for repairs. Planned removals do not increase these values, because a copy could start
     * before the space is freed. */
    uint64_t move_space_bytes;
    uint64_t watermark_space_bytes;
    uint64_t repair_space_bytes;

    /* Whether the disk is above the high watermark now, and the amount that the node must still
     * shed after the planned removals. */
    bool above_watermark;
    uint64_t excess_bytes;
};

/* A shard as the planner sees it. Its members are the replicas that count toward the replication
 * factor: the voters, and the permanent learner of a two-replica group. */
struct group {
    const struct planner_shard *shard;
    uint16_t members[PLANNER_REPLICAS_MAX];

    /* Whether each member is on a node that is up and is following the leader. */
    bool live[PLANNER_REPLICAS_MAX];
    uint8_t member_count;
    uint8_t live_count;
    uint8_t wanted_count;

    /* The node of a learner that is not a member, or PLANNER_NO_NODE. */
    uint16_t learner;

    /* Set when the shard has a step or a blocker, which excludes it from later passes. */
    bool decided;
};

struct projection {
    const struct planner_cluster *cluster;

    /* These arrays are parallel to the cluster's nodes and shards. */
    struct projected_node *nodes;
    struct group *groups;

    /* The nodes that accept replicas. */
    uint16_t *targets;
    size_t target_count;
};

/* The projection borrows `cluster` until projection_deinit. */
void projection_init(struct projection *projection, const struct planner_cluster *cluster);
void projection_deinit(struct projection *projection);

bool projection_node_is_dead(const struct planner_cluster *cluster, size_t node);

bool projection_is_live(const struct projection *projection, struct planner_replica replica);

/* Returns whether the shard has a voter or a learner on the node. */
bool projection_has_replica(const struct planner_shard *shard, size_t node);

/* Returns whether the shard's leader must not copy the shard to the node. */
bool projection_avoids(const struct projection *projection, const struct group *group, size_t node);

/* Returns the number of members in the zone of `node`, ignoring dead members and the member on
 * `except`. */
size_t projection_zone_peers(const struct projection *projection, const struct group *group,
                             uint16_t node, uint16_t except);

/* Returns whether a node stays within its fair share if it receives a replica of the group. */
bool projection_fits_share(const struct projection *projection, const struct group *group,
                           uint16_t to);

/* Returns whether moving the group's replica from an overloaded node to `to` makes the disk usage
 * more even. */
bool projection_evens_usage(const struct projection *projection, const struct group *group,
                            uint16_t from, uint16_t to);

/* Returns the index in group->members of the member that the group should give up first. */
size_t projection_choose_source(const struct projection *projection, const struct group *group);

/* Returns the best node for a new replica, or PLANNER_NO_NODE. `from` is the node whose replica it
 * replaces, or PLANNER_NO_NODE. The group must not have a learner in progress. */
uint16_t projection_choose_target(const struct projection *projection, const struct group *group,
                                  uint16_t from, enum copy_purpose purpose);

/* Updates the loads for a step. Either node may be PLANNER_NO_NODE. */
void projection_apply(struct projection *projection, const struct group *group, uint16_t from,
                      uint16_t to);
