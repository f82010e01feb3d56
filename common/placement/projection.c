#include "common/placement/projection.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/map.h"

/* ---- Nodes ---- */

bool projection_node_is_dead(const struct planner_cluster *cluster, size_t node)
{
    const struct planner_node *input = &cluster->nodes[node];
    uint64_t down_ms = nk_subtract_or_zero(cluster->now_ms, input->down_since_ms);
    return input->state == PLANNER_NODE_LOST ||
           (input->down && down_ms >= cluster->settings.dead_after_ms);
}

static struct projected_node project_node(const struct planner_cluster *cluster, size_t position)
{
    const struct planner_node *input = &cluster->nodes[position];
    uint64_t capacity = nk_min_u64(input->capacity_bytes, CAPACITY_BYTES_MAX);
    uint64_t move_limit =
        input->repairs_only ? 0 : bytes_at_usage(USAGE_FULL - USAGE_GAP, capacity);
    struct projected_node node = {
        .zone = (uint16_t)position,
        .up = !input->down && input->state != PLANNER_NODE_LOST,
        .dead = projection_node_is_dead(cluster, position),
        .decommissioning = input->state == PLANNER_NODE_DECOMMISSIONING,
        .copies_stalled = input->copies_stalled,
        .capacity_bytes = capacity,
        .move_space_bytes = nk_subtract_or_zero(move_limit, input->used_bytes),
        .watermark_space_bytes = nk_subtract_or_zero(capacity, input->used_bytes),
        .repair_space_bytes =
            nk_subtract_or_zero(nk_max_u64(capacity, input->repair_limit_bytes), input->used_bytes),
        .above_watermark = input->used_bytes > capacity,
        .excess_bytes = nk_subtract_or_zero(input->used_bytes, capacity),
    };
    node.accepts_replicas = node.up && !node.decommissioning && !input->disk_full;
    return node;
}

static void project_nodes(struct projection *projection)
{
    const struct planner_cluster *cluster = projection->cluster;
    struct nk_map first_in_zone;
    nk_map_init(&first_in_zone);
    for (size_t i = 0; i < cluster->node_count; i++) {
        struct projected_node *node = &projection->nodes[i];
        *node = project_node(cluster, i);
        if (node->accepts_replicas) {
            projection->targets[projection->target_count++] = (uint16_t)i;
        }
        const char *zone = cluster->nodes[i].zone;
        if (zone == NULL || zone[0] == '\0') {
            continue;
        }
        const struct projected_node *first = nk_map_get(&first_in_zone, nk_bytes_of_string(zone));
        if (first != NULL) {
            node->zone = first->zone;
        } else {
            nk_map_put(&first_in_zone, nk_bytes_of_string(zone), node);
        }
    }
    nk_map_deinit(&first_in_zone);
}

/* ---- Groups ---- */

bool projection_is_live(const struct projection *projection, struct planner_replica replica)
{
    return projection->nodes[replica.node].up && !replica.lagging;
}

bool projection_has_replica(const struct planner_shard *shard, size_t node)
{
    for (size_t i = 0; i < shard->replica_count; i++) {
        if (shard->replicas[i].node == node) {
            return true;
        }
    }
    return false;
}

bool projection_avoids(const struct projection *projection, const struct group *group, size_t node)
{
    const struct planner_cluster *cluster = projection->cluster;
    return cluster->avoided_targets != NULL && group->shard->leader != PLANNER_NO_NODE &&
           cluster->avoided_targets[group->shard->leader * cluster->node_count + node];
}

static void add_member(const struct projection *projection, struct group *group,
                       struct planner_replica replica)
{
    bool live = projection_is_live(projection, replica);
    group->members[group->member_count] = replica.node;
    group->live[group->member_count++] = live;
    group->live_count += live;
}

/* Returns the learner that serves as the second replica of a group with one voter, or NULL. A
 * learner that is catching up is still a copy in progress. A learner that cannot catch up, for
 * example because its node is down, keeps its place until another learner has caught up. */
static const struct planner_replica *find_permanent_learner(const struct projection *projection,
                                                            const struct planner_shard *shard)
{
    const struct planner_replica *stalled = NULL;
    for (size_t i = 0; i < shard->replica_count; i++) {
        const struct planner_replica *replica = &shard->replicas[i];
        if (replica->voter) {
            continue;
        }
        if (projection_is_live(projection, *replica)) {
            return replica;
        }
        if (stalled == NULL && !projection->nodes[replica->node].accepts_replicas) {
            stalled = replica;
        }
    }
    return stalled;
}

static struct group project_group(struct projection *projection, const struct planner_shard *shard,
                                  size_t wanted_count)
{
    size_t node_count = projection->cluster->node_count;
    NK_ASSERT(shard->replica_count <= PLANNER_REPLICAS_MAX);
    NK_ASSERT(shard->leader == PLANNER_NO_NODE || shard->leader < node_count);
    struct group group = {
        .shard = shard,
        .wanted_count = (uint8_t)wanted_count,
        .learner = PLANNER_NO_NODE,
    };
    for (size_t i = 0; i < shard->replica_count; i++) {
        NK_ASSERT(shard->replicas[i].node < node_count);
        projection->nodes[shard->replicas[i].node].replica_count++;
        projection->nodes[shard->replicas[i].node].replica_bytes += shard->size_bytes;
        if (shard->replicas[i].voter) {
            add_member(projection, &group, shard->replicas[i]);
        }
    }
    const struct planner_replica *permanent = group.member_count == 1 && wanted_count > 1
                                                  ? find_permanent_learner(projection, shard)
                                                  : NULL;
    for (size_t i = 0; i < shard->replica_count; i++) {
        const struct planner_replica *replica = &shard->replicas[i];
        if (replica == permanent) {
            add_member(projection, &group, *replica);
        } else if (!replica->voter && group.learner == PLANNER_NO_NODE) {
            group.learner = replica->node;
            projection->nodes[replica->node].receiving = true;
        }
    }
    return group;
}

/* Derives the fair shares from the average usage. The average does not depend on where the replicas
 * are, so moves do not change the shares. */
static void assign_shares(struct projection *projection)
{
    const struct planner_cluster *cluster = projection->cluster;
    uint64_t data_bytes = 0;
    uint64_t capacity_bytes = 0;
    for (size_t i = 0; i < cluster->shard_count; i++) {
        data_bytes += cluster->shards[i].size_bytes * projection->groups[i].wanted_count;
    }
    for (size_t i = 0; i < cluster->node_count; i++) {
        const struct projected_node *node = &projection->nodes[i];
        capacity_bytes += node->up && !node->decommissioning ? node->capacity_bytes : 0;
    }
    uint64_t share = fair_share_usage(data_bytes, capacity_bytes);
    for (size_t i = 0; i < cluster->node_count; i++) {
        struct projected_node *node = &projection->nodes[i];
        node->share_bytes = bytes_at_usage(share, node->capacity_bytes);
        node->overload_bytes = bytes_at_usage(share + USAGE_GAP, node->capacity_bytes);
    }
}

void projection_init(struct projection *projection, const struct planner_cluster *cluster)
{
    *projection = (struct projection){
        .cluster = cluster,
        .nodes = nk_alloc_zero(cluster->node_count, sizeof *projection->nodes),
        .groups = nk_alloc_zero(cluster->shard_count, sizeof *projection->groups),
        .targets = nk_alloc_zero(cluster->node_count, sizeof *projection->targets),
    };
    project_nodes(projection);
    for (size_t i = 0; i < cluster->shard_count; i++) {
        size_t wanted_count = i + 1 < cluster->shard_count
                                  ? cluster->settings.replication_factor
                                  : planner_system_replicas(cluster->nodes, cluster->node_count);
        projection->groups[i] = project_group(projection, &cluster->shards[i], wanted_count);
    }
    assign_shares(projection);
}

void projection_deinit(struct projection *projection)
{
    nk_free(projection->nodes);
    nk_free(projection->groups);
    nk_free(projection->targets);
}

/* Three voters tolerate the loss of one zone if there are at least three zones, and otherwise of
 * none. Five voters tolerate the loss of a zone if no zone has more than two of them. */
size_t planner_system_replicas(const struct planner_node *nodes, size_t node_count)
{
    size_t active_count = 0;
    size_t zone_count = 0;

    /* The number of voters that can be placed with at most two in each zone. */
    size_t spread_count = 0;
    for (size_t i = 0; i < node_count && spread_count < 5; i++) {
        if (nodes[i].state != PLANNER_NODE_ACTIVE) {
            continue;
        }
        bool has_zone = nodes[i].zone != NULL && nodes[i].zone[0] != '\0';
        size_t peers = 0;
        for (size_t j = 0; has_zone && j < i && peers < 2; j++) {
            peers += nodes[j].state == PLANNER_NODE_ACTIVE && nodes[j].zone != NULL &&
                     strcmp(nodes[i].zone, nodes[j].zone) == 0;
        }
        active_count++;
        zone_count += peers == 0;
        spread_count += peers < 2;
    }
    if (active_count >= 5 && (zone_count < 3 || spread_count >= 5)) {
        return 5;
    }
    return nk_max_size(nk_min_size(active_count, 3), 1);
}

/* ---- Ranking ---- */

size_t projection_zone_peers(const struct projection *projection, const struct group *group,
                             uint16_t node, uint16_t except)
{
    size_t count = 0;
    for (size_t i = 0; i < group->member_count; i++) {
        const struct projected_node *member = &projection->nodes[group->members[i]];
        count += group->members[i] != except && !member->dead &&
                 member->zone == projection->nodes[node].zone;
    }
    return count;
}

static uint64_t usage_with(const struct projected_node *node, uint64_t size_bytes)
{
    return usage_of(node->replica_bytes + size_bytes, node->capacity_bytes);
}

static uint64_t usage_without(const struct projected_node *node, uint64_t size_bytes)
{
    return usage_of(node->replica_bytes - size_bytes, node->capacity_bytes);
}

bool projection_fits_share(const struct projection *projection, const struct group *group,
                           uint16_t to)
{
    const struct projected_node *target = &projection->nodes[to];
    return target->replica_bytes + group->shard->size_bytes <= target->share_bytes;
}

/* A target may exceed its share, because the zones can force several nodes to hold more than the
 * average. It must then remain the less used of the two nodes. */
bool projection_evens_usage(const struct projection *projection, const struct group *group,
                            uint16_t from, uint16_t to)
{
    const struct projected_node *source = &projection->nodes[from];
    uint64_t target_usage = usage_with(&projection->nodes[to], group->shard->size_bytes);
    return projection_fits_share(projection, group, to) ||
           (target_usage <= usage_without(source, group->shard->size_bytes) &&
            target_usage + USAGE_GAP <= usage_with(source, 0));
}

static bool is_leaving(const struct group *group, uint16_t node)
{
    const struct planner_shard *shard = group->shard;
    for (size_t i = 0; group->learner != PLANNER_NO_NODE && i < shard->replica_count; i++) {
        if (shard->replicas[i].node == node) {
            return shard->replicas[i].leaving;
        }
    }
    return false;
}

/* The member with the highest rank is removed first. Because unavailable members outrank live
 * members, a live member is chosen only if all members are live. */
static uint64_t source_rank(const struct projection *projection, const struct group *group,
                            size_t index)
{
    uint16_t position = group->members[index];
    const struct projected_node *node = &projection->nodes[position];
    size_t peers = projection_zone_peers(projection, group, position, position);
    if (group->learner != PLANNER_NO_NODE) {
        peers += projection->nodes[group->learner].zone == node->zone;
    }
    uint64_t rank = node->dead;
    rank = rank << 1 | !group->live[index];
    rank = rank << 1 | is_leaving(group, position);
    rank = rank << 1 | node->decommissioning;
    rank = rank << RANK_PEERS_BITS | peers;
    rank = rank << 1 | (node->excess_bytes > 0);
    rank = rank << 1 | (node->replica_bytes > node->overload_bytes);
    rank = rank << RANK_COUNT_BITS | node->replica_count;
    return rank << 1 | (position != group->shard->leader);
}

size_t projection_choose_source(const struct projection *projection, const struct group *group)
{
    NK_ASSERT(group->member_count > 0);
    size_t best = 0;
    uint64_t best_rank = 0;
    for (size_t i = 0; i < group->member_count; i++) {
        uint64_t rank = source_rank(projection, group, i);
        if (rank > best_rank) {
            best = i;
            best_rank = rank;
        }
    }
    return best;
}

static struct target_candidate describe_target(const struct projection *projection, size_t position,
                                               size_t zone_peers)
{
    const struct projected_node *node = &projection->nodes[position];
    return (struct target_candidate){
        .store = projection->cluster->nodes[position].store,
        .zone_peers = zone_peers,
        .copies_stalled = node->copies_stalled,
        .replica_count = node->replica_count,
        .replica_bytes = node->replica_bytes,
        .capacity_bytes = node->capacity_bytes,
        .share_bytes = node->share_bytes,
        .move_space_bytes = node->move_space_bytes,
        .watermark_space_bytes = node->watermark_space_bytes,
    };
}

uint16_t projection_choose_target(const struct projection *projection, const struct group *group,
                                  uint16_t from, enum copy_purpose purpose)
{
    /* This function dominates the planning time, so the zone peers are counted once per call
     * instead of once per candidate. */
    uint8_t peers_in_zone[NK_STORES_MAX];
    memset(peers_in_zone, 0, projection->cluster->node_count);
    for (size_t i = 0; i < group->member_count; i++) {
        const struct projected_node *member = &projection->nodes[group->members[i]];
        peers_in_zone[member->zone] += group->members[i] != from && !member->dead;
    }

    uint64_t size_bytes = group->shard->size_bytes;

    /* No disk limit applies to a repair of the system shard. */
    uint32_t shard = (uint32_t)(group - projection->groups);
    bool exempt = purpose == COPY_FOR_REPAIR && shard + 1 == projection->cluster->shard_count;
    uint16_t best = PLANNER_NO_NODE;
    uint64_t best_rank = UINT64_MAX;
    for (size_t i = 0; i < projection->target_count; i++) {
        uint16_t position = projection->targets[i];
        const struct projected_node *node = &projection->nodes[position];
        uint64_t space_bytes =
            purpose == COPY_FOR_REPAIR ? node->repair_space_bytes : node->move_space_bytes;
        struct target_candidate candidate =
            describe_target(projection, position, peers_in_zone[node->zone]);
        uint64_t rank = target_rank(&candidate, shard, exempt ? 0 : size_bytes, purpose);
        if (rank < best_rank && (size_bytes < space_bytes || exempt) &&
            !projection_has_replica(group->shard, position) &&
            !projection_avoids(projection, group, position)) {
            best = position;
            best_rank = rank;
        }
    }
    return best;
}

void projection_apply(struct projection *projection, const struct group *group, uint16_t from,
                      uint16_t to)
{
    uint64_t size_bytes = group->shard->size_bytes;
    if (from != PLANNER_NO_NODE) {
        struct projected_node *source = &projection->nodes[from];
        source->replica_count--;
        source->replica_bytes -= size_bytes;
        source->excess_bytes = nk_subtract_or_zero(source->excess_bytes, size_bytes);
    }
    if (to != PLANNER_NO_NODE) {
        /* An existing learner has already been counted. Its whole size is reserved nevertheless,
         * because the amount that it has copied is unknown. */
        struct projected_node *target = &projection->nodes[to];
        target->replica_count += to != group->learner;
        target->replica_bytes += to != group->learner ? size_bytes : 0;
        target->move_space_bytes = nk_subtract_or_zero(target->move_space_bytes, size_bytes);
        target->watermark_space_bytes =
            nk_subtract_or_zero(target->watermark_space_bytes, size_bytes);
        target->repair_space_bytes = nk_subtract_or_zero(target->repair_space_bytes, size_bytes);
    }
}
