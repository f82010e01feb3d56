#pragma once

/* The planner decides which replicas to add, move and remove across the whole cluster. README.md
 * describes the rules.
 *
 * The planner is pure and keeps no state between calls, so its functions may be called from any
 * thread. The caller runs a level-triggered loop:
 *
 * 1. Describe the observed cluster in a planner_cluster, and call planner_plan.
 * 2. Send every step that is not queued to the leader of its shard.
 * 3. Discard the plan, and repeat when the observed state has changed or the requests must be
 *    renewed.
 *
 * Nodes and shards are identified by their positions in the arrays of the planner_cluster. The
 * planner asserts that its input is well-formed, so the caller must validate the shard reports. */

#include "common/base/limits.h"

#define PLANNER_NO_NODE      UINT16_MAX

/* A move temporarily adds one replica. */
#define PLANNER_REPLICAS_MAX (NK_REPLICAS_MAX + 1)

/* ---- Input ---- */

enum planner_node_state {
    PLANNER_NODE_ACTIVE,

    /* The node receives no new replicas, and its replicas are moved to other nodes. */
    PLANNER_NODE_DECOMMISSIONING,

    /* The store has been replaced or removed. Its replicas are replaced without a delay. */
    PLANNER_NODE_LOST,
};

/* A store in the cluster registry, and the observed state of its node. */
struct planner_node {
    /* The ID only breaks ties between the targets of a repair. */
    uint64_t store;

    /* The failure domain. A node whose zone is NULL or "" is its own zone. */
    const char *zone;
    enum planner_node_state state;

    /* Whether the node is unreachable, and since when, on the clock of planner_cluster.now_ms. */
    bool down;
    uint64_t down_since_ms;

    /* Set if a replica on this node would be less reliable than the one that it replaces. The node
     * then receives replicas only for repairs. */
    bool repairs_only;

    /* Set if a copy to this node has recently stalled. The node is then the last choice for
     * repairs, and the last choice among equally good zones for moves. It is not ruled out, because
     * the sender of that copy may have been the cause. */
    bool copies_stalled;

    /* The size that the node's replicas may reach before its disk is above the high watermark, and
     * their current size. */
    uint64_t capacity_bytes;
    uint64_t used_bytes;

    /* The size that the node's replicas may reach if a repair has no target below the watermark. A
     * value below `capacity_bytes` has no effect. */
    uint64_t repair_limit_bytes;

    /* Set if the disk has reached its reserve, so that a learner on it cannot catch up. */
    bool disk_full;
};

struct planner_replica {
    uint16_t node;

    /* True for a voter, and false for a learner. */
    bool voter;

    /* Set if the replica is not following the leader, for example because it is still copying the
     * shard's data. */
    bool lagging;

    /* Set if the shard's learner was added to replace this replica. */
    bool leaving;
};

/* The most recent report about a shard. */
struct planner_shard {
    /* Identifies the configuration. The planner only copies it into the shard's step. */
    uint64_t configuration_id;

    /* The disk space that one replica uses. */
    uint64_t size_bytes;

    /* The replicas, each on a different node. The count is 0 if the shard has not been reported. */
    struct planner_replica replicas[PLANNER_REPLICAS_MAX];
    uint8_t replica_count;

    /* Set if the group is in a joint configuration. `replicas` then describes the new half. */
    bool joint;

    /* Set if the leader currently declines to start moves, because nodes are about to stop or
     * because it cannot create a snapshot. */
    bool postponed;

    /* Set if `postponed` is known to be caused by a flush that does not finish. */
    bool cannot_flush;

    /* Set if the replicas differ, and it is not known which of them are correct. */
    bool diverged;

    /* The node that leads the shard, or PLANNER_NO_NODE if there is no current report from a
     * leader. */
    uint16_t leader;
};

struct planner_settings {
    /* The number of replicas of a data shard, from 1 to NK_REPLICAS_MAX. */
    uint32_t replication_factor;

    /* A node that has been down for this long is dead, and its replicas are replaced. */
    uint64_t dead_after_ms;

    /* While placement is paused, steps in progress are completed, and new steps remain queued. */
    bool paused;

    /* The maximum number of shards that a node sends concurrently, and the maximum number that it
     * receives. The source of a copy is the shard's leader. Moves in progress do not count when a
     * repair starts. The limit must be positive. */
    uint32_t max_concurrent_copies;
};

struct planner_cluster {
    struct planner_settings settings;
    uint64_t now_ms;

    /* At most NK_STORES_MAX nodes. */
    const struct planner_node *nodes;
    size_t node_count;

    /* A square matrix over the nodes, or NULL. Element (i, j) is set if the shards that node i
     * leads must not be copied to node j, because such a copy has stalled or because there is no
     * link. */
    const bool *avoided_targets;

    /* The data shards in the order of their IDs, followed by the system shard. */
    const struct planner_shard *shards;
    size_t shard_count;
};

/* ---- Output ---- */

/* The reasons for a step, in the order in which they appear in a plan. */
enum planner_reason {
    /* The group has a learner that is not needed, or whose node cannot host the replica. */
    PLANNER_REASON_CANCEL_LEARNER,

    /* The group has a learner from an earlier step or from a repair by its leader. */
    PLANNER_REASON_COMPLETE_LEARNER,

    /* The replica is on a dead or lost node. This reason and the next one have equal priority. */
    PLANNER_REASON_DEAD_NODE,
    PLANNER_REASON_UNDER_REPLICATED,
    PLANNER_REASON_OVER_REPLICATED,
    PLANNER_REASON_ZONE_SPREAD,
    PLANNER_REASON_DECOMMISSION,
    PLANNER_REASON_DISK_FULL,
    PLANNER_REASON_DISK_BALANCE,
    PLANNER_REASON_BALANCE,
};

enum planner_step_state {
    /* The target already has a learner. The caller repeats the request until the step is done. */
    PLANNER_STEP_RUNNING,

    /* The caller should start the step. */
    PLANNER_STEP_READY,

    /* The step must wait, because placement is paused, the leader has postponed it, or earlier
     * steps exhaust a copy limit. */
    PLANNER_STEP_QUEUED,
};

/* Adds a replica on `to`, removes the replica on `from`, or does both, which is a move. An unused
 * field is PLANNER_NO_NODE. A move must not remove the old replica before the new replica has
 * caught up. The leader assigns the roles as described in placement.h. */
struct planner_step {
    uint32_t shard;
    uint16_t from;
    uint16_t to;

    /* The leader must reject the step if its configuration has a different ID. */
    uint64_t configuration_id;
    enum planner_reason reason;
    enum planner_step_state state;
};

/* The reasons why a shard cannot make progress. */
enum planner_blocker {
    PLANNER_NOT_BLOCKED,

    /* These blockers rule out every step, and are reported even if the shard needs no step. */
    PLANNER_BLOCKED_NO_REPORT,
    PLANNER_BLOCKED_NO_QUORUM,
    PLANNER_BLOCKED_NO_LEADER,
    PLANNER_BLOCKED_JOINT_CONFIGURATION,
    PLANNER_BLOCKED_DIVERGED,

    /* A healthy replica must be removed, but another replica is down or lagging. */
    PLANNER_BLOCKED_REPLICA_UNAVAILABLE,

    /* A repair or a decommission needs a target, but every active node already has a replica, all
     * other active nodes are down, or the nodes that are up lack disk space. A lack of space also
     * blocks a shard that should be spread across more zones. */
    PLANNER_BLOCKED_TOO_FEW_NODES,
    PLANNER_BLOCKED_TARGETS_DOWN,
    PLANNER_BLOCKED_NO_SPACE,

    /* The shard needs a target, but copies to the nodes that could receive the replica have
     * stalled, the leader cannot flush the shard, or the leader has no link to those nodes. */
    PLANNER_BLOCKED_COPIES_STALLED,
    PLANNER_BLOCKED_NO_LINK,

    /* The shard has a step, but placement is paused. */
    PLANNER_BLOCKED_PAUSED,
};

/* The progress of a node's decommission. The node can be removed when no replica remains. */
struct planner_drain {
    /* The number of shards that have a replica on the node. Shards that are unreported or in
     * a joint configuration are included, because they may have one. */
    uint32_t remaining_count;

    /* The number of those shards that are blocked, and the ID and blocker of the first one. */
    uint32_t blocked_count;
    uint32_t blocked_shard;
    enum planner_blocker blocker;
};

/* Whether the replicas of any one node would fit on the other nodes. */
enum planner_spare_capacity {
    /* Some replicas are missing or unreported, so the final disk usage is not known. */
    PLANNER_SPARE_UNKNOWN,
    PLANNER_SPARE_SUFFICIENT,
    PLANNER_SPARE_INSUFFICIENT,

    /* Every node has a replica of every shard, so only a new node can replace a failed node. */
    PLANNER_SPARE_NO_NODE,
};

struct planner_plan {
    /* The steps in order of priority. A shard has at most one step, so a shard that needs several
     * changes receives the others from later plans. */
    struct planner_step *steps;
    size_t step_count;

    /* One entry per shard. */
    enum planner_blocker *blockers;

    /* One entry per node. The entry is zero unless the node is being decommissioned. */
    struct planner_drain *drains;

    /* The number of shards that would be without a quorum after the loss of some zone. A shard
     * without a leader is counted too. */
    size_t shards_at_zone_risk;

    /* The shortfall is the size of the replicas that would not fit after the failure of the node
     * for which that size is largest, including the replicas that are blocked for lack of space
     * now. It is nonzero exactly if the spare capacity is insufficient. */
    enum planner_spare_capacity spare_capacity;
    uint64_t capacity_shortfall_bytes;
};

/* Computes the next steps. The same input always produces the same plan. The caller must release
 * the plan with planner_plan_deinit. */
void planner_plan(const struct planner_cluster *cluster, struct planner_plan *out_plan);
void planner_plan_deinit(struct planner_plan *plan);

/* Returns the number of replicas that the system shard should have. The result depends only on the
 * zones and administrative states of the nodes, so it does not change when a node fails. */
size_t planner_system_replicas(const struct planner_node *nodes, size_t node_count);

/* Returns whether the other nodes that are active and not dead can satisfy the replication factor.
 * If they cannot, a request to decommission `node` should be rejected. */
bool planner_can_decommission(const struct planner_cluster *cluster, uint16_t node);

/* Return stable identifiers for machine-readable output, such as "zone_spread". */
const char *planner_reason_name(enum planner_reason reason);
const char *planner_blocker_name(enum planner_blocker blocker);
const char *planner_spare_capacity_name(enum planner_spare_capacity spare);
