/* A plan is built in passes, one for each priority. A pass considers only the shards that earlier
 * passes have left undecided, and applies its steps to the projection, so that every choice takes
 * the preceding steps into account. The copy limits are applied last. They determine when a step
 * starts, but never which step is chosen. */

#include "common/placement/planner.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/heap.h"
#include "common/placement/copy_grace.h"
#include "common/placement/projection.h"
#include "common/placement/spare_capacity.h"

/* Two nodes are balanced if their replica counts differ by at most the larger of these amounts. */
#define BALANCE_SLACK_REPLICAS 2
#define BALANCE_SLACK_PERCENT  5

struct planner {
    const struct planner_cluster *cluster;
    struct projection projection;
    struct planner_plan plan;
};

typedef void group_rule(struct planner *planner, struct group *group);

static const struct projected_node *node_at(const struct planner *planner, size_t position)
{
    return &planner->projection.nodes[position];
}

static uint32_t shard_id_of(const struct planner *planner, const struct group *group)
{
    return (uint32_t)(group - planner->projection.groups);
}

static void add_step(struct planner *planner, struct group *group, uint16_t from, uint16_t to,
                     enum planner_reason reason)
{
    NK_ASSERT(!group->decided);
    group->decided = true;
    projection_apply(&planner->projection, group, from, to);
    planner->plan.steps[planner->plan.step_count++] = (struct planner_step){
        .shard = shard_id_of(planner, group),
        .from = from,
        .to = to,
        .configuration_id = group->shard->configuration_id,
        .reason = reason,
    };
}

static void block_group(struct planner *planner, struct group *group, enum planner_blocker blocker)
{
    group->decided = true;
    planner->plan.blockers[shard_id_of(planner, group)] = blocker;
}

/* Applies a rule to every undecided group, starting with the system shard. */
static void run_pass(struct planner *planner, group_rule *rule)
{
    size_t count = planner->cluster->shard_count;
    for (size_t i = 0; i < count; i++) {
        struct group *group = &planner->projection.groups[i == 0 ? count - 1 : i - 1];
        if (!group->decided) {
            rule(planner, group);
        }
    }
}

static uint16_t choose_source(const struct planner *planner, const struct group *group)
{
    return group->members[projection_choose_source(&planner->projection, group)];
}

/* Returns the member to remove, or PLANNER_NO_NODE if the group must wait for an unavailable
 * member. Removing a live member instead would reduce the group's fault tolerance, and removing the
 * unavailable member would let a short outage change the placement. */
static uint16_t choose_removable_source(const struct planner *planner, const struct group *group)
{
    size_t index = projection_choose_source(&planner->projection, group);
    const struct projected_node *node = node_at(planner, group->members[index]);
    bool removable = group->live[index] || node->dead || node->decommissioning ||
                     (node->up && node->above_watermark);
    return removable ? group->members[index] : PLANNER_NO_NODE;
}

/* Returns why an active node cannot receive a replica. */
static enum planner_blocker explain_ineligible_node(const struct planner *planner,
                                                    const struct group *group, size_t node,
                                                    enum copy_purpose purpose)
{
    const struct planner_node *input = &planner->cluster->nodes[node];
    const struct projected_node *target = node_at(planner, node);
    if (!target->up) {
        return PLANNER_BLOCKED_TARGETS_DOWN;
    }
    if (projection_avoids(&planner->projection, group, node)) {
        return input->copies_stalled ? PLANNER_BLOCKED_COPIES_STALLED : PLANNER_BLOCKED_NO_LINK;
    }
    return input->repairs_only && purpose == COPY_FOR_MOVE ? PLANNER_BLOCKED_TARGETS_DOWN
                                                           : PLANNER_BLOCKED_NO_SPACE;
}

static enum planner_blocker explain_missing_target(const struct planner *planner,
                                                   const struct group *group,
                                                   enum copy_purpose purpose)
{
    enum planner_blocker blocker = PLANNER_BLOCKED_TOO_FEW_NODES;
    for (size_t i = 0; i < planner->cluster->node_count; i++) {
        if (planner->cluster->nodes[i].state == PLANNER_NODE_ACTIVE &&
            !projection_has_replica(group->shard, i)) {
            blocker = explain_ineligible_node(planner, group, i, purpose);
            if (blocker == PLANNER_BLOCKED_NO_SPACE) {
                break;
            }
        }
    }
    return blocker;
}

/* ---- Quorums ---- */

struct votes {
    size_t quorum;
    size_t live;

    /* The highest number of live voters in one zone. */
    size_t live_in_one_zone;
};

static struct votes count_votes(const struct planner *planner, const struct planner_shard *shard)
{
    struct votes votes = {0};
    uint16_t zones[PLANNER_REPLICAS_MAX];
    size_t voter_count = 0;
    for (size_t i = 0; i < shard->replica_count; i++) {
        struct planner_replica replica = shard->replicas[i];
        voter_count += replica.voter;
        if (replica.voter && projection_is_live(&planner->projection, replica)) {
            uint16_t zone = node_at(planner, replica.node)->zone;
            zones[votes.live++] = zone;
            size_t in_zone = 0;
            for (size_t j = 0; j < votes.live; j++) {
                in_zone += zones[j] == zone;
            }
            votes.live_in_one_zone = nk_max_size(votes.live_in_one_zone, in_zone);
        }
    }
    votes.quorum = voter_count / 2 + 1;
    return votes;
}

/* Records whether the group would survive the loss of a zone, and blocks the group if it cannot
 * commit a configuration change. */
static void check_quorum(struct planner *planner, struct group *group)
{
    const struct planner_shard *shard = group->shard;
    struct votes votes = count_votes(planner, shard);
    bool has_leader = shard->leader != PLANNER_NO_NODE && node_at(planner, shard->leader)->up;
    bool available = has_leader && votes.live >= votes.quorum;
    planner->plan.shards_at_zone_risk +=
        !available || votes.live - votes.live_in_one_zone < votes.quorum;

    if (shard->replica_count == 0) {
        block_group(planner, group, PLANNER_BLOCKED_NO_REPORT);
    } else if (votes.live < votes.quorum) {
        block_group(planner, group, PLANNER_BLOCKED_NO_QUORUM);
    } else if (!has_leader) {
        block_group(planner, group, PLANNER_BLOCKED_NO_LEADER);
    } else if (shard->joint) {
        block_group(planner, group, PLANNER_BLOCKED_JOINT_CONFIGURATION);
    } else if (shard->diverged) {
        block_group(planner, group, PLANNER_BLOCKED_DIVERGED);
    }
}

/* ---- Learners ---- */

/* Returns whether the group's learner may be able to complete its copy. The copy of a large shard
 * resumes after a short outage of the target, and the leader cancels it after a long outage. */
static bool can_complete_copy(const struct planner *planner, const struct group *group)
{
    const struct projected_node *node = node_at(planner, group->learner);
    return node->accepts_replicas || (!node->up && !node->dead && !node->decommissioning &&
                                      copy_grace_us(group->shard->size_bytes) > 0);
}

static void cancel_learner(struct planner *planner, struct group *group)
{
    if (group->learner != PLANNER_NO_NODE &&
        (!can_complete_copy(planner, group) || group->member_count > group->wanted_count)) {
        add_step(planner, group, group->learner, PLANNER_NO_NODE, PLANNER_REASON_CANCEL_LEARNER);
    }
}

/* The learner replaces the member that it was added for, unless another member has failed. */
static void complete_learner(struct planner *planner, struct group *group)
{
    if (group->learner == PLANNER_NO_NODE) {
        return;
    }
    uint16_t from = choose_removable_source(planner, group);
    bool replaces_dead = from != PLANNER_NO_NODE && node_at(planner, from)->dead;
    if (group->member_count < group->wanted_count && !replaces_dead) {
        add_step(planner, group, PLANNER_NO_NODE, group->learner, PLANNER_REASON_COMPLETE_LEARNER);
    } else if (from != PLANNER_NO_NODE) {
        add_step(planner, group, from, group->learner, PLANNER_REASON_COMPLETE_LEARNER);
    } else {
        block_group(planner, group, PLANNER_BLOCKED_REPLICA_UNAVAILABLE);
    }
}

/* ---- Priority 1: the replication factor ---- */

static bool omits_decommissioning_node(const struct planner *planner, const struct group *group)
{
    bool omits = false;
    for (size_t i = 0; i < planner->cluster->node_count; i++) {
        omits |= planner->cluster->nodes[i].state == PLANNER_NODE_DECOMMISSIONING &&
                 !projection_has_replica(group->shard, i);
    }
    return omits;
}

/* Replaces a dead member or adds a missing member. */
static void repair_group(struct planner *planner, struct group *group)
{
    if (group->decided || group->member_count > group->wanted_count ||
        group->live_count == group->wanted_count) {
        return;
    }
    uint16_t from = choose_source(planner, group);
    bool replaces_dead = node_at(planner, from)->dead;
    if (!replaces_dead && group->member_count == group->wanted_count) {
        return;
    }
    from = replaces_dead ? from : PLANNER_NO_NODE;
    uint16_t to = projection_choose_target(&planner->projection, group, from, COPY_FOR_REPAIR);
    if (to != PLANNER_NO_NODE && group->shard->postponed) {
        /* A leader postpones a repair only if it cannot flush the shard for a snapshot. */
        block_group(planner, group, PLANNER_BLOCKED_COPIES_STALLED);
        return;
    }
    if (to != PLANNER_NO_NODE) {
        add_step(planner, group, from, to,
                 replaces_dead ? PLANNER_REASON_DEAD_NODE : PLANNER_REASON_UNDER_REPLICATED);
        return;
    }

    /* A cluster may have fewer nodes than its replication factor. A shard is then complete when
     * every node has a replica, including the nodes that are being decommissioned, which cannot be
     * removed before the shard has enough replicas without them. */
    enum planner_blocker blocker = explain_missing_target(planner, group, COPY_FOR_REPAIR);
    if (replaces_dead || blocker != PLANNER_BLOCKED_TOO_FEW_NODES ||
        omits_decommissioning_node(planner, group)) {
        block_group(planner, group, blocker);
    }
}

/* Repairs the system shard, and then the data shards with the fewest live members first. */
static void repair_groups(struct planner *planner)
{
    struct group *groups = planner->projection.groups;
    size_t system = planner->cluster->shard_count - 1;
    repair_group(planner, &groups[system]);
    for (size_t live = 1; live < planner->cluster->settings.replication_factor; live++) {
        for (size_t i = 0; i < system; i++) {
            if (groups[i].live_count == live) {
                repair_group(planner, &groups[i]);
            }
        }
    }
}

/* Keeps the system shard at three members while decommissioning nodes still have data replicas,
 * because the decommission may be blocked or canceled. */
static void defer_system_shrink(struct planner *planner)
{
    const struct planner_cluster *cluster = planner->cluster;
    struct group *system = &planner->projection.groups[cluster->shard_count - 1];
    if (system->member_count > 3 || system->member_count <= system->wanted_count) {
        return;
    }
    for (size_t id = 0; id + 1 < cluster->shard_count; id++) {
        const struct planner_shard *shard = &cluster->shards[id];
        for (size_t i = 0; i < shard->replica_count; i++) {
            system->decided |= node_at(planner, shard->replicas[i].node)->decommissioning;
        }
    }
}

/* This is the only rule that reduces the number of members. */
static void remove_surplus_member(struct planner *planner, struct group *group)
{
    if (group->member_count <= group->wanted_count) {
        return;
    }
    uint16_t from = choose_removable_source(planner, group);
    if (from != PLANNER_NO_NODE) {
        add_step(planner, group, from, PLANNER_NO_NODE, PLANNER_REASON_OVER_REPLICATED);
    } else {
        block_group(planner, group, PLANNER_BLOCKED_REPLICA_UNAVAILABLE);
    }
}

/* ---- Priority 2: zones ---- */

/* Moves a member to a zone that has fewer members. Each such move reduces the number of pairs of
 * members that share a zone, and that number is minimal when no such move remains. */
static void spread_across_zones(struct planner *planner, struct group *group)
{
    const struct projection *projection = &planner->projection;
    if (group->live_count < group->member_count) {
        return;
    }
    uint16_t from = choose_source(planner, group);
    size_t peers = projection_zone_peers(projection, group, from, from);
    if (peers == 0) {
        return;
    }
    uint16_t to = projection_choose_target(projection, group, from, COPY_FOR_MOVE);
    if (to != PLANNER_NO_NODE && projection_zone_peers(projection, group, to, from) < peers) {
        add_step(planner, group, from, to, PLANNER_REASON_ZONE_SPREAD);
    }
}

/* Returns why the member on `from` cannot move to a zone with at most `peers_max` other members, or
 * PLANNER_NOT_BLOCKED if no such zone has a node without a replica. */
static enum planner_blocker explain_unused_zone(const struct planner *planner,
                                                const struct group *group, uint16_t from,
                                                size_t peers_max)
{
    enum planner_blocker blocker = PLANNER_NOT_BLOCKED;
    for (uint16_t i = 0; i < (uint16_t)planner->cluster->node_count; i++) {
        const struct projected_node *node = node_at(planner, i);
        if (!node->dead && !node->decommissioning && !projection_has_replica(group->shard, i) &&
            projection_zone_peers(&planner->projection, group, i, from) <= peers_max) {
            blocker = explain_ineligible_node(planner, group, i, COPY_FOR_MOVE);
            if (blocker == PLANNER_BLOCKED_NO_SPACE) {
                break;
            }
        }
    }
    return blocker;
}

/* Blocks a group that spread_across_zones has left crowded because the targets lack space or a
 * link, or their copies have stalled. A target that is down is not a reason, because the group is
 * complete without it. This is the last pass, because the group may still move for other
 * reasons. */
static void report_blocked_spread(struct planner *planner, struct group *group)
{
    if (group->live_count < group->member_count) {
        return;
    }
    uint16_t from = choose_source(planner, group);
    size_t peers = projection_zone_peers(&planner->projection, group, from, from);
    enum planner_blocker blocker =
        peers > 0 ? explain_unused_zone(planner, group, from, peers - 1) : PLANNER_NOT_BLOCKED;
    if (blocker != PLANNER_NOT_BLOCKED && blocker != PLANNER_BLOCKED_TARGETS_DOWN) {
        block_group(planner, group, blocker);
    }
}

/* ---- Priority 3: decommissioning ---- */

/* Returns the blocker of a node that would preserve the zone spread, if the move to `to` does
 * not. */
static enum planner_blocker find_better_zone(const struct planner *planner,
                                             const struct group *group, uint16_t from, uint16_t to)
{
    const struct projection *projection = &planner->projection;
    size_t peers = projection_zone_peers(projection, group, from, from);
    return projection_zone_peers(projection, group, to, from) <= peers
               ? PLANNER_NOT_BLOCKED
               : explain_unused_zone(planner, group, from, peers);
}

static void drain_member(struct planner *planner, struct group *group)
{
    bool needs_drain = false;
    for (size_t i = 0; i < group->member_count; i++) {
        needs_drain |= node_at(planner, group->members[i])->decommissioning;
    }
    if (!needs_drain) {
        return;
    }
    uint16_t from = choose_source(planner, group);
    uint16_t to = projection_choose_target(&planner->projection, group, from, COPY_FOR_MOVE);
    enum planner_blocker blocker =
        !node_at(planner, from)->decommissioning ? PLANNER_BLOCKED_REPLICA_UNAVAILABLE
        : to == PLANNER_NO_NODE ? explain_missing_target(planner, group, COPY_FOR_MOVE)
                                : find_better_zone(planner, group, from, to);
    if (blocker != PLANNER_NOT_BLOCKED) {
        block_group(planner, group, blocker);
    } else {
        add_step(planner, group, from, to, PLANNER_REASON_DECOMMISSION);
    }
}

/* ---- Priority 4: disk use and replica counts ---- */

/* Returns the best target for the member on `from` that does not worsen the zone spread, or
 * PLANNER_NO_NODE. */
static uint16_t choose_equivalent_target(const struct planner *planner, const struct group *group,
                                         uint16_t from)
{
    const struct projection *projection = &planner->projection;
    uint16_t to = projection_choose_target(projection, group, from, COPY_FOR_MOVE);
    bool keeps_spread =
        to != PLANNER_NO_NODE && projection_zone_peers(projection, group, to, from) <=
                                     projection_zone_peers(projection, group, from, from);
    return keeps_spread ? to : PLANNER_NO_NODE;
}

/* Returns whether the member should leave its node for `reason`, which is PLANNER_REASON_DISK_FULL
 * or PLANNER_REASON_DISK_BALANCE. A member above the watermark may be lagging, because a full disk
 * accepts no entries, but all other members must be live. */
static bool should_shed(const struct planner *planner, const struct group *group, size_t index,
                        enum planner_reason reason)
{
    const struct projected_node *node = node_at(planner, group->members[index]);
    bool needed = reason == PLANNER_REASON_DISK_FULL
                      ? node->excess_bytes > 0
                      : node->replica_bytes > node->overload_bytes && group->live[index];
    return needed && !group->decided && node->up && !node->receiving &&
           group->shard->size_bytes > 0 &&
           group->live_count + !group->live[index] == group->member_count;
}

static void shed_member(struct planner *planner, struct group *group, size_t index,
                        enum planner_reason reason)
{
    uint16_t from = group->members[index];
    uint16_t to = choose_equivalent_target(planner, group, from);
    if (to != PLANNER_NO_NODE && (reason == PLANNER_REASON_DISK_FULL ||
                                  projection_evens_usage(&planner->projection, group, from, to))) {
        add_step(planner, group, from, to, reason);
    }
}

/* Moves replicas off the nodes that hold too much data, starting with the largest shard. */
static void shed_replicas(struct planner *planner, enum planner_reason reason)
{
    struct group *groups = planner->projection.groups;
    struct nk_heap_node *entries = nk_alloc_zero(planner->cluster->shard_count, sizeof *entries);
    struct nk_heap largest_first;
    nk_heap_init(&largest_first);
    for (size_t id = 0; id < planner->cluster->shard_count; id++) {
        for (size_t i = 0; i < groups[id].member_count; i++) {
            if (should_shed(planner, &groups[id], i, reason)) {
                entries[id].order = UINT64_MAX - groups[id].shard->size_bytes;
                nk_heap_push(&largest_first, &entries[id]);
                break;
            }
        }
    }
    struct nk_heap_node *entry;
    while ((entry = nk_heap_peek(&largest_first)) != NULL) {
        nk_heap_remove(&largest_first, entry);
        struct group *group = &groups[entry - entries];
        for (size_t i = 0; i < group->member_count; i++) {
            if (should_shed(planner, group, i, reason)) {
                shed_member(planner, group, i, reason);
            }
        }
    }
    nk_heap_deinit(&largest_first);
    nk_free(entries);
}

static bool is_imbalanced(size_t source_count, size_t target_count)
{
    size_t slack = nk_max_size(BALANCE_SLACK_REPLICAS, target_count * BALANCE_SLACK_PERCENT / 100);
    return source_count > target_count + slack;
}

/* Plans one move from the node, searching the shards from *cursor onward, and advances *cursor. */
static void balance_node(struct planner *planner, uint16_t from, size_t *cursor)
{
    while (*cursor < planner->cluster->shard_count) {
        struct group *group = &planner->projection.groups[(*cursor)++];
        if (group->decided || group->live_count < group->member_count ||
            !projection_has_replica(group->shard, from)) {
            continue;
        }
        if (node_at(planner, from)->excess_bytes > 0 && group->shard->size_bytes > 0) {
            /* shed_replicas has already failed to find a target for this replica. */
            continue;
        }
        uint16_t to = choose_equivalent_target(planner, group, from);
        if (to != PLANNER_NO_NODE && projection_fits_share(&planner->projection, group, to) &&
            is_imbalanced(node_at(planner, from)->replica_count,
                          node_at(planner, to)->replica_count)) {
            add_step(planner, group, from, to, PLANNER_REASON_BALANCE);
            return;
        }
    }
}

/* Always takes the next replica from the node that has the most replicas, so that a node does not
 * give up replicas that it would have to receive again later. Each node has a cursor into the
 * shards, so each replica is considered at most once. */
static void balance_replica_counts(struct planner *planner)
{
    const struct planner_cluster *cluster = planner->cluster;
    for (size_t i = 0; i < cluster->shard_count; i++) {
        if (planner->plan.blockers[i] == PLANNER_BLOCKED_NO_REPORT) {
            /* The replica counts are incomplete. */
            return;
        }
    }
    size_t *cursors = nk_alloc_zero(cluster->node_count, sizeof *cursors);
    for (;;) {
        uint16_t from = PLANNER_NO_NODE;
        size_t most = 0;
        size_t fewest = UINT32_MAX;
        for (uint16_t i = 0; i < (uint16_t)cluster->node_count; i++) {
            const struct projected_node *node = node_at(planner, i);
            if (node->accepts_replicas) {
                fewest = nk_min_size(fewest, node->replica_count);
            }
            if (node->replica_count > most && cursors[i] < cluster->shard_count) {
                from = i;
                most = node->replica_count;
            }
        }
        if (from == PLANNER_NO_NODE || !is_imbalanced(most, fewest)) {
            break;
        }
        balance_node(planner, from, &cursors[from]);
    }
    nk_free(cursors);
}

/* ---- Scheduling and reporting ---- */

/* The numbers of copies that a node sends and receives. */
struct copy_counts {
    uint32_t sending;
    uint32_t receiving;
};

/* Adds a step's copy to the counts of its two nodes. Returns whether both are within the limit. */
static bool count_copy(const struct planner_cluster *cluster, const struct planner_step *step,
                       struct copy_counts *counts)
{
    uint32_t sending = ++counts[cluster->shards[step->shard].leader].sending;
    uint32_t receiving = ++counts[step->to].receiving;
    return sending <= cluster->settings.max_concurrent_copies &&
           receiving <= cluster->settings.max_concurrent_copies;
}

/* Sets the state of each step. A copy may start if it is among the first copies in the plan for
 * both its source and its target. Queued copies count toward the limits too, because later steps
 * could otherwise keep one of the two nodes busy at all times and starve an earlier step. A repair
 * waits only for other repairs, and not for those whose target is down, because an interrupted copy
 * can keep its learner for minutes without sending any data. */
static void schedule_steps(struct planner *planner)
{
    const struct planner_cluster *cluster = planner->cluster;
    NK_ASSERT(cluster->node_count > 0);
    struct copy_counts *copies = nk_alloc_zero(cluster->node_count, sizeof *copies);
    struct copy_counts *repairs = nk_alloc_zero(cluster->node_count, sizeof *repairs);
    for (size_t i = 0; i < planner->plan.step_count; i++) {
        struct planner_step *step = &planner->plan.steps[i];
        bool within_limits = true;
        if (cluster->shards[step->shard].postponed && step->to != PLANNER_NO_NODE &&
            step->reason != PLANNER_REASON_COMPLETE_LEARNER) {
            /* The step must not take the slot of a move that ok-to-stop is waiting for. */
            within_limits = false;
            if (cluster->shards[step->shard].cannot_flush) {
                planner->plan.blockers[step->shard] = PLANNER_BLOCKED_COPIES_STALLED;
            }
        } else if (step->to != PLANNER_NO_NODE) {
            within_limits = count_copy(cluster, step, copies);
            bool is_repair = step->from == PLANNER_NO_NODE || node_at(planner, step->from)->dead;
            if (is_repair && node_at(planner, step->to)->up) {
                within_limits = count_copy(cluster, step, repairs);
            }
        }
        if (step->reason == PLANNER_REASON_COMPLETE_LEARNER) {
            step->state = PLANNER_STEP_RUNNING;
        } else if (cluster->settings.paused && step->reason != PLANNER_REASON_CANCEL_LEARNER) {
            step->state = PLANNER_STEP_QUEUED;
            planner->plan.blockers[step->shard] = PLANNER_BLOCKED_PAUSED;
        } else {
            step->state = within_limits ? PLANNER_STEP_READY : PLANNER_STEP_QUEUED;
        }
    }
    nk_free(copies);
    nk_free(repairs);
}

static void report_drain(struct planner *planner, size_t node)
{
    struct planner_drain *drain = &planner->plan.drains[node];
    for (size_t i = 0; i < planner->cluster->shard_count; i++) {
        const struct planner_shard *shard = &planner->cluster->shards[i];
        enum planner_blocker blocker = planner->plan.blockers[i];

        /* The old half of a joint configuration may still need the node for its quorum. */
        if (shard->replica_count > 0 && !shard->joint && !projection_has_replica(shard, node)) {
            continue;
        }
        drain->remaining_count++;
        if (blocker != PLANNER_NOT_BLOCKED && drain->blocked_count++ == 0) {
            drain->blocked_shard = (uint32_t)i;
            drain->blocker = blocker;
        }
    }
}

void planner_plan(const struct planner_cluster *cluster, struct planner_plan *out_plan)
{
    NK_ASSERT(cluster->node_count > 0);
    NK_ASSERT(cluster->node_count <= NK_STORES_MAX);
    NK_ASSERT(cluster->shard_count > 0);
    NK_ASSERT(cluster->settings.replication_factor > 0);
    NK_ASSERT(cluster->settings.replication_factor <= NK_REPLICAS_MAX);
    NK_ASSERT(cluster->settings.max_concurrent_copies > 0);

    struct planner planner = {.cluster = cluster};
    planner.plan.steps = nk_alloc_zero(cluster->shard_count, sizeof *planner.plan.steps);
    planner.plan.blockers = nk_alloc_zero(cluster->shard_count, sizeof *planner.plan.blockers);
    planner.plan.drains = nk_alloc_zero(cluster->node_count, sizeof *planner.plan.drains);
    projection_init(&planner.projection, cluster);

    run_pass(&planner, check_quorum);
    run_pass(&planner, cancel_learner);
    run_pass(&planner, complete_learner);
    repair_groups(&planner);
    defer_system_shrink(&planner);
    run_pass(&planner, remove_surplus_member);
    run_pass(&planner, spread_across_zones);
    run_pass(&planner, drain_member);
    shed_replicas(&planner, PLANNER_REASON_DISK_FULL);
    shed_replicas(&planner, PLANNER_REASON_DISK_BALANCE);
    balance_replica_counts(&planner);

    spare_capacity_assess(&planner.projection, &planner.plan);
    run_pass(&planner, report_blocked_spread);
    schedule_steps(&planner);
    for (size_t i = 0; i < cluster->node_count; i++) {
        if (node_at(&planner, i)->decommissioning) {
            report_drain(&planner, i);
        }
    }
    projection_deinit(&planner.projection);
    *out_plan = planner.plan;
}

void planner_plan_deinit(struct planner_plan *plan)
{
    nk_free(plan->steps);
    nk_free(plan->blockers);
    nk_free(plan->drains);
    *plan = (struct planner_plan){0};
}

bool planner_can_decommission(const struct planner_cluster *cluster, uint16_t node)
{
    size_t remaining = 0;
    for (size_t i = 0; i < cluster->node_count; i++) {
        remaining += i != node && cluster->nodes[i].state == PLANNER_NODE_ACTIVE &&
                     !projection_node_is_dead(cluster, i);
    }
    return remaining >= cluster->settings.replication_factor;
}

const char *planner_reason_name(enum planner_reason reason)
{
    static const char *const names[] = {
        [PLANNER_REASON_CANCEL_LEARNER] = "cancel_learner",
        [PLANNER_REASON_COMPLETE_LEARNER] = "complete_learner",
        [PLANNER_REASON_DEAD_NODE] = "dead_node",
        [PLANNER_REASON_UNDER_REPLICATED] = "under_replicated",
        [PLANNER_REASON_OVER_REPLICATED] = "over_replicated",
        [PLANNER_REASON_ZONE_SPREAD] = "zone_spread",
        [PLANNER_REASON_DECOMMISSION] = "decommission",
        [PLANNER_REASON_DISK_FULL] = "disk_full",
        [PLANNER_REASON_DISK_BALANCE] = "disk_balance",
        [PLANNER_REASON_BALANCE] = "balance",
    };
    NK_ASSERT((size_t)reason < NK_COUNT_OF(names));
    return names[reason];
}

const char *planner_blocker_name(enum planner_blocker blocker)
{
    static const char *const names[] = {
        [PLANNER_NOT_BLOCKED] = "none",
        [PLANNER_BLOCKED_NO_REPORT] = "no_report",
        [PLANNER_BLOCKED_NO_QUORUM] = "no_quorum",
        [PLANNER_BLOCKED_NO_LEADER] = "no_leader",
        [PLANNER_BLOCKED_JOINT_CONFIGURATION] = "joint_configuration",
        [PLANNER_BLOCKED_DIVERGED] = "diverged",
        [PLANNER_BLOCKED_REPLICA_UNAVAILABLE] = "replica_unavailable",
        [PLANNER_BLOCKED_TOO_FEW_NODES] = "too_few_nodes",
        [PLANNER_BLOCKED_TARGETS_DOWN] = "targets_down",
        [PLANNER_BLOCKED_NO_SPACE] = "no_space",
        [PLANNER_BLOCKED_COPIES_STALLED] = "copies_stalled",
        [PLANNER_BLOCKED_NO_LINK] = "no_link",
        [PLANNER_BLOCKED_PAUSED] = "paused",
    };
    NK_ASSERT((size_t)blocker < NK_COUNT_OF(names));
    return names[blocker];
}

const char *planner_spare_capacity_name(enum planner_spare_capacity spare)
{
    static const char *const names[] = {
        [PLANNER_SPARE_UNKNOWN] = "unknown",
        [PLANNER_SPARE_SUFFICIENT] = "sufficient",
        [PLANNER_SPARE_INSUFFICIENT] = "insufficient",
        [PLANNER_SPARE_NO_NODE] = "no_spare_node",
    };
    NK_ASSERT((size_t)spare < NK_COUNT_OF(names));
    return names[spare];
}
