/* Detects when a recovery restarts a shard, and records the state of the survivors at that time.
 * Their state at the time of the loss is not sufficient, because a lost node that returns before it
 * is banned may still commit entries and move replicas. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/disaster/disaster.h"

static bool is_survivor(const struct disaster *disaster, size_t machine)
{
    return disaster->scenario.machines[machine].node->kind == SIM_NODE_MEMBER;
}

static bool have_same_members(const struct raft_configuration *a,
                              const struct raft_configuration *b)
{
    bool same = a->count == b->count;
    for (size_t i = 0; same && i < a->count; i++) {
        same = a->members[i].id == b->members[i].id &&
               a->members[i].before == b->members[i].before &&
               a->members[i].after == b->members[i].after;
    }
    return same;
}

/* Returns whether the survivors that use `configuration` form a quorum of it. */
static bool has_surviving_quorum(const struct disaster *disaster,
                                 const struct disaster_shard *shard,
                                 const struct raft_configuration *configuration)
{
    bool survived[RAFT_MEMBERS_MAX] = {false};
    for (size_t i = 0; i < configuration->count; i++) {
        for (size_t machine = 0; machine < SIM_NODES_MAX; machine++) {
            const struct observed_replica *replica = &shard->replicas[machine];
            survived[i] |= is_survivor(disaster, machine) &&
                           replica->id == configuration->members[i].id &&
                           have_same_members(&replica->configuration, configuration);
        }
    }
    return configuration->count > 0 && raft_has_quorum(configuration, survived);
}

static void record_restart(struct disaster *disaster, uint32_t id, raft_term term)
{
    struct disaster_shard *shard = &disaster->shards[id];
    shard->restart.term = term;
    for (size_t machine = 0; machine < SIM_NODES_MAX; machine++) {
        const struct observed_replica *replica = &shard->replicas[machine];
        if (!is_survivor(disaster, machine)) {
            continue;
        }
        shard->restart.applied = nk_max_u64(shard->restart.applied, replica->applied);
        shard->restart.last = nk_max_u64(shard->restart.last, replica->last);
        if (has_surviving_quorum(disaster, shard, &replica->configuration)) {
            sim_fail(disaster->scenario.world, SIM_CHECK_RECOVERY,
                     "shard %u was restarted although a quorum has survived", id);
        }
    }
    sim_trace(disaster->scenario.world, "shard-restarted", "", id);
    oracle_record_restart(disaster->scenario.oracle, id, term);
}

void disaster_observe(struct disaster *disaster, const struct machine *machine)
{
    struct shardhost_store store;
    shardhost_inspect_store(machine_shardhost(machine), &store);
    disaster->joined &= ~machine_bit(machine);
    disaster->joined |= store.cluster_id != NULL ? machine_bit(machine) : 0;
    raft_term term = store.registry != NULL ? store.registry->recovery_term : 0;
    for (uint32_t id = 0; id <= disaster->total_shards; id++) {
        struct disaster_shard *shard = &disaster->shards[id];
        struct observed_replica *observed = &shard->replicas[machine->node->number];
        struct shardhost_replica replica;
        if (!shardhost_inspect(machine_shardhost(machine), id, &replica)) {
            *observed = (struct observed_replica){0};
            continue;
        }

        /* The forced configuration belongs to the term before the recovery term. */
        if (shard->restart.term == 0 && term > disaster->previous_term &&
            replica.last_term + 1 >= term && replica.store_count == 1 &&
            !have_same_members(&observed->configuration, replica.configuration)) {
            record_restart(disaster, id, term);
        }
        observed->id = replica.replica_id;
        observed->last = replica.last;
        observed->applied =
            nk_min_u64(nk_max_u64(observed->applied, replica.applied), replica.last);
        observed->lease_valid = replica.lease_valid;
        observed->configuration = *replica.configuration;
    }
}

bool restarts_all_shards_available(const struct disaster *disaster)
{
    bool available = true;
    for (uint32_t id = 0; available && id <= disaster->total_shards; id++) {
        const struct disaster_shard *shard = &disaster->shards[id];
        available = false;
        for (size_t machine = 0; machine < SIM_NODES_MAX; machine++) {
            const struct observed_replica *replica = &shard->replicas[machine];
            available |= is_survivor(disaster, machine) && replica->lease_valid &&
                         has_surviving_quorum(disaster, shard, &replica->configuration);
        }
    }
    return available;
}

void restarts_check_response(struct disaster *disaster, const Norikv__V1__RecoverResponse *response)
{
    size_t next = 0;
    for (uint32_t id = 0; id <= disaster->total_shards; id++) {
        const struct shard_restart *restart = &disaster->shards[id].restart;
        bool recreated = restart->term != 0 && restart->last == 0;
        bool listed = next < response->n_recreated_shards && response->recreated_shards[next] == id;
        next += listed;
        if (listed != recreated) {
            sim_fail(disaster->scenario.world, SIM_CHECK_RECOVERY,
                     "recreated_shards wrongly %s shard %u", listed ? "lists" : "omits", id);
        }
        disaster_count(disaster, recreated            ? DISASTER_SHARD_RECREATED
                                 : restart->term != 0 ? DISASTER_SHARD_PROMOTED
                                                      : DISASTER_SHARD_KEPT);
    }
}
