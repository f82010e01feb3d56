/* Protobuf merges the repeated fields of concatenated messages, so each list entry is packed
 * separately and no array of messages has to be built. */

#include "services/admin/placement/describe.h"

#include "common/base/alloc.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"

static bool is_blocked(enum planner_blocker blocker)
{
    return blocker != PLANNER_NOT_BLOCKED && blocker != PLANNER_BLOCKED_PAUSED;
}

uint32_t describe_count_blocked(const struct observation *observation,
                                const struct planner_plan *plan)
{
    uint32_t count = 0;
    for (size_t i = 0; i < observation->cluster.shard_count; i++) {
        count += is_blocked(plan->blockers[i]);
    }
    return count;
}

static Norikv__V1__BlockedShard blocked_shard(uint32_t shard, enum planner_blocker blocker)
{
    Norikv__V1__BlockedShard message = NORIKV__V1__BLOCKED_SHARD__INIT;
    message.shard = shard;
    message.reason = (char *)planner_blocker_name(blocker);
    return message;
}

static void count_replicas(const struct planner_cluster *cluster, Norikv__V1__PlacementNode *nodes)
{
    for (size_t id = 0; id < cluster->shard_count; id++) {
        const struct planner_shard *shard = &cluster->shards[id];
        for (size_t i = 0; i < shard->replica_count; i++) {
            Norikv__V1__PlacementNode *node = &nodes[shard->replicas[i].node];
            node->replica_count++;
            node->leader_count += shard->leader == shard->replicas[i].node;
            node->replica_bytes += shard->size_bytes;
        }
    }
}

static uint32_t count_replica_difference(const struct observation *observation)
{
    size_t expected = nk_cluster_registry_expected_replicas(&observation->registry, 0);
    size_t difference = 0;
    for (size_t id = 0; id + 1 < observation->cluster.shard_count; id++) {
        const struct planner_shard *shard = &observation->cluster.shards[id];
        size_t present = 0;
        for (size_t i = 0; i < shard->replica_count; i++) {
            /* The second replica in a group of two is a permanent learner. */
            present += shard->replicas[i].voter || (expected <= 2 && !shard->replicas[i].lagging);
        }
        difference +=
            nk_max_size(present > expected ? present - expected : expected - present, shard->joint);
    }
    return (uint32_t)difference;
}

static void pack_nodes(const struct observation *observation, const struct planner_plan *plan,
                       struct nk_buf *out)
{
    const struct planner_cluster *cluster = &observation->cluster;
    Norikv__V1__PlacementNode *nodes = nk_alloc_zero(cluster->node_count, sizeof *nodes);
    for (size_t i = 0; i < cluster->node_count; i++) {
        norikv__v1__placement_node__init(&nodes[i]);
    }
    count_replicas(cluster, nodes);
    for (size_t i = 0; i < cluster->node_count; i++) {
        struct nk_store_record *record = &observation->registry.stores[i];
        if (!nk_store_in_service(record->state)) {
            continue;
        }
        const struct planner_drain *drain = &plan->drains[i];
        Norikv__V1__BlockedShard first = blocked_shard(drain->blocked_shard, drain->blocker);
        Norikv__V1__PlacementNode *node = &nodes[i];
        node->node_id = record->node_id;
        node->zone = record->zone;
        node->decommissioning = record->state == NK_STORE_DECOMMISSIONING;
        node->down = cluster->nodes[i].down;
        node->copies_stalled = cluster->nodes[i].copies_stalled;
        node->capacity_bytes = cluster->nodes[i].capacity_bytes;
        node->above_watermark = cluster->nodes[i].used_bytes > cluster->nodes[i].capacity_bytes;
        node->blocked_count = drain->blocked_count;
        node->first_blocked = drain->blocked_count > 0 ? &first : NULL;
        Norikv__V1__Placement part = NORIKV__V1__PLACEMENT__INIT;
        part.nodes = &node;
        part.n_nodes = 1;
        nk_pack(&part.base, out);
    }
    nk_free(nodes);
}

static char *node_id_at(const struct observation *observation, uint16_t position)
{
    return position != PLANNER_NO_NODE ? observation->registry.stores[position].node_id
                                       : (char *)"";
}

static void pack_step(const struct observation *observation, const struct planner_step *step,
                      struct nk_buf *out)
{
    Norikv__V1__PlannedStep message = NORIKV__V1__PLANNED_STEP__INIT;
    message.shard = step->shard;
    message.from_node = node_id_at(observation, step->from);
    message.to_node = node_id_at(observation, step->to);
    message.reason = (char *)planner_reason_name(step->reason);
    message.queued = step->state == PLANNER_STEP_QUEUED;
    Norikv__V1__Placement part = NORIKV__V1__PLACEMENT__INIT;
    part.steps = (Norikv__V1__PlannedStep *[]){&message};
    part.n_steps = 1;
    nk_pack(&part.base, out);
}

static void pack_blocked_counts(const struct observation *observation,
                                const struct planner_plan *plan, struct nk_buf *out)
{
    uint32_t *shards = nk_alloc_zero(observation->cluster.shard_count, sizeof *shards);
    for (enum planner_blocker blocker = 0; blocker <= PLANNER_BLOCKED_PAUSED; blocker++) {
        Norikv__V1__BlockedCount message = NORIKV__V1__BLOCKED_COUNT__INIT;
        message.reason = (char *)planner_blocker_name(blocker);
        for (uint32_t id = 0; is_blocked(blocker) && id < observation->cluster.shard_count; id++) {
            if (plan->blockers[id] == blocker) {
                shards[message.count++] = id;
            }
        }
        message.shards = shards;
        message.n_shards = message.count;
        Norikv__V1__Placement part = NORIKV__V1__PLACEMENT__INIT;
        part.blocked_counts = (Norikv__V1__BlockedCount *[]){&message};
        part.n_blocked_counts = message.count > 0;
        nk_pack(&part.base, out);
    }
    nk_free(shards);
}

void describe_placement(const struct observation *observation, const struct planner_plan *plan,
                        uint32_t limit, struct nk_buf *out)
{
    const struct planner_cluster *cluster = &observation->cluster;
    uint64_t until_ms = observation->registry.paused_until_ms;
    char memory[16];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_version_format(&text, observation->registry.cluster_version);
    Norikv__V1__ClusterVersion version = NORIKV__V1__CLUSTER_VERSION__INIT;
    version.version = memory;
    version.held = observation->registry.version_held;
    Norikv__V1__Placement head = NORIKV__V1__PLACEMENT__INIT;
    head.cluster_version = &version;
    head.replication_factor = cluster->settings.replication_factor;
    head.paused = cluster->settings.paused;
    head.paused_until_ms = head.paused && until_ms != UINT64_MAX ? until_ms : 0;
    head.step_count = (uint32_t)plan->step_count;
    head.blocked_count = describe_count_blocked(observation, plan);
    head.shards_at_zone_risk = (uint32_t)plan->shards_at_zone_risk;
    head.system_shard = (uint32_t)cluster->shard_count - 1;
    head.registry_index = observation->registry.version.index;
    head.postponed = observation->postponed;
    head.replica_difference = count_replica_difference(observation);
    head.spare_capacity = (char *)planner_spare_capacity_name(plan->spare_capacity);
    head.capacity_shortfall_bytes = plan->capacity_shortfall_bytes;
    nk_pack(&head.base, out);
    pack_blocked_counts(observation, plan, out);
    pack_nodes(observation, plan, out);
    for (size_t i = 0; i < plan->step_count && i < limit; i++) {
        pack_step(observation, &plan->steps[i], out);
    }
    for (uint32_t id = 0, listed = 0; id < cluster->shard_count && listed < limit; id++) {
        if (is_blocked(plan->blockers[id])) {
            Norikv__V1__BlockedShard message = blocked_shard(id, plan->blockers[id]);
            Norikv__V1__Placement part = NORIKV__V1__PLACEMENT__INIT;
            part.blocked = (Norikv__V1__BlockedShard *[]){&message};
            part.n_blocked = 1;
            nk_pack(&part.base, out);
            listed++;
        }
    }
}
