/* The total free space is not a sufficient criterion, because a replica can be re-created only on a
 * node that has no replica of its shard. The repair is therefore simulated for each node. */

#include "common/placement/spare_capacity.h"

#include "common/base/alloc.h"

static bool is_survivor(const struct projection *projection, size_t node)
{
    return projection->nodes[node].up && !projection->nodes[node].decommissioning;
}

static bool is_member(const struct group *group, size_t node)
{
    for (size_t i = 0; i < group->member_count; i++) {
        if (group->members[i] == node) {
            return true;
        }
    }
    return false;
}

/* Returns the size of the node's data replicas that would not fit on the other nodes. Each replica
 * is placed on the node with the most space. `space_bytes` is scratch memory for each node. */
static uint64_t simulate_failure(const struct projection *projection, size_t failed,
                                 uint64_t *space_bytes)
{
    const struct planner_cluster *cluster = projection->cluster;
    for (size_t i = 0; i < cluster->node_count; i++) {
        const struct planner_node *node = &cluster->nodes[i];
        uint64_t limit_bytes = nk_max_u64(node->capacity_bytes, node->repair_limit_bytes);
        space_bytes[i] = projection->nodes[i].accepts_replicas
                             ? limit_bytes - nk_min_u64(node->used_bytes, limit_bytes)
                             : 0;
    }
    uint64_t shortfall_bytes = 0;
    for (size_t id = 0; id + 1 < cluster->shard_count; id++) {
        const struct group *group = &projection->groups[id];
        if (!is_member(group, failed) || group->member_count > group->wanted_count) {
            continue;
        }
        size_t best = failed;
        uint64_t best_bytes = 0;
        for (size_t i = 0; i < cluster->node_count; i++) {
            if (space_bytes[i] > best_bytes && !is_member(group, i)) {
                best = i;
                best_bytes = space_bytes[i];
            }
        }
        if (group->shard->size_bytes < best_bytes) {
            space_bytes[best] -= group->shard->size_bytes;
        } else {
            shortfall_bytes += nk_max_u64(group->shard->size_bytes, 1);
        }
    }
    return shortfall_bytes;
}

static uint64_t simulate_worst_failure(const struct projection *projection)
{
    size_t node_count = projection->cluster->node_count;
    uint64_t *space_bytes = nk_alloc_zero(node_count, sizeof *space_bytes);
    uint64_t worst_bytes = 0;
    for (size_t i = 0; i < node_count; i++) {
        if (is_survivor(projection, i)) {
            worst_bytes = nk_max_u64(worst_bytes, simulate_failure(projection, i, space_bytes));
        }
    }
    nk_free(space_bytes);
    return worst_bytes;
}

void spare_capacity_assess(const struct projection *projection, struct planner_plan *plan)
{
    const struct planner_cluster *cluster = projection->cluster;
    size_t survivor_count = 0;
    size_t active_count = 0;
    for (size_t i = 0; i < cluster->node_count; i++) {
        survivor_count += is_survivor(projection, i);
        active_count += cluster->nodes[i].state == PLANNER_NODE_ACTIVE;
    }
    bool has_spare_node = survivor_count > cluster->settings.replication_factor;
    uint64_t shortfall_bytes = has_spare_node ? simulate_worst_failure(projection) : 0;
    bool complete = has_spare_node;
    for (size_t id = 0; id + 1 < cluster->shard_count; id++) {
        const struct group *group = &projection->groups[id];
        size_t surviving = 0;
        for (size_t i = 0; i < group->member_count; i++) {
            surviving += is_survivor(projection, group->members[i]);
        }
        complete &= surviving >= group->wanted_count;
        if (plan->blockers[id] == PLANNER_BLOCKED_NO_SPACE) {
            shortfall_bytes += nk_max_u64(group->shard->size_bytes, 1);
        }
    }
    plan->capacity_shortfall_bytes = shortfall_bytes;
    if (shortfall_bytes > 0) {
        plan->spare_capacity = PLANNER_SPARE_INSUFFICIENT;
    } else if (active_count <= cluster->settings.replication_factor) {
        plan->spare_capacity = PLANNER_SPARE_NO_NODE;
    } else {
        plan->spare_capacity = complete ? PLANNER_SPARE_SUFFICIENT : PLANNER_SPARE_UNKNOWN;
    }
}
