/* Observes the replicas directly, to check recoveries and health reports against their state.
 *
 * The state of the survivors is recorded when a recovery restarts a shard. Their state at the time
 * of the loss is not sufficient, because a lost node that returns before it is banned may still
 * commit entries and move replicas. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/swarm/swarm.h"

static bool is_survivor(const struct swarm *swarm, size_t machine)
{
    return swarm->scenario.machines[machine].node->kind == SIM_NODE_MEMBER;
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
static bool has_surviving_quorum(const struct swarm *swarm, const struct swarm_shard *shard,
                                 const struct raft_configuration *configuration)
{
    bool survived[RAFT_MEMBERS_MAX] = {false};
    for (size_t i = 0; i < configuration->count; i++) {
        for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
            const struct observed_replica *replica = &shard->replicas[machine];
            survived[i] |= is_survivor(swarm, machine) &&
                           replica->id == configuration->members[i].id &&
                           have_same_members(&replica->configuration, configuration);
        }
    }
    return configuration->count > 0 && raft_has_quorum(configuration, survived);
}

/* ---- Observations ---- */

static void record_restart(struct swarm *swarm, uint32_t id, raft_term term,
                           const struct machine *source)
{
    struct swarm_shard *shard = &swarm->shards[id];
    shard->restart = (struct shard_restart){.term = term};
    for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
        const struct observed_replica *replica = &shard->replicas[machine];
        if (!is_survivor(swarm, machine)) {
            continue;
        }
        shard->restart.applied = nk_max_u64(shard->restart.applied, replica->applied_max);
        shard->restart.last = nk_max_u64(shard->restart.last, replica->last.index);
        if (has_surviving_quorum(swarm, shard, &replica->configuration)) {
            sim_fail(swarm->scenario.world, SIM_CHECK_RECOVERY,
                     "shard %u was restarted although a quorum has survived", id);
        }
    }
    shard->restart.applied =
        nk_max_u64(shard->restart.applied, resets_take_intact_index(swarm, id));
    sim_trace(swarm->scenario.world, "shard-restarted", "", id);
    swarm->disaster.recreated |= (shard_set)(shard->restart.last == 0) << id;
    oracle_record_restart(swarm->scenario.oracle, id, term);
    if (id < swarm->total_shards) {
        writers_shard_restarted(swarm, id);
        models_shard_restarted(swarm, id);
        divergence_shard_restarted(swarm, id, source);
    }
}

void replicas_observe(struct swarm *swarm, const struct machine *machine)
{
    struct shardhost_store store;
    shardhost_inspect_store(machine_shardhost(machine), &store);
    swarm->joined &= ~machine_bit(machine);
    swarm->joined |= store.cluster_id != NULL ? machine_bit(machine) : 0;
    raft_term term = store.registry != NULL ? store.registry->recovery_term : 0;
    bool recovering =
        swarm->disaster.phase != DISASTER_NONE && term > swarm->disaster.previous_term;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        struct swarm_shard *shard = &swarm->shards[id];
        struct observed_replica *observed = &shard->replicas[machine->node->number];
        struct shardhost_replica replica;
        if (!shardhost_inspect(machine_shardhost(machine), id, &replica)) {
            if (observed->id != 0) {
                *observed = (struct observed_replica){0};
            }
            continue;
        }

        /* The forced configuration belongs to the term before the recovery term. */
        if (recovering && shard->restart.term < term && replica.last_term + 1 >= term &&
            observed->last.term + 1 < term && replica.voter_count == 1) {
            record_restart(swarm, id, term, machine);
        }
        if (id < swarm->total_shards && replica.condition != observed->condition &&
            replica.condition != NK_SHARD_SERVING && replica.last_term + 1 >= shard->restart.term) {
            writers_shard_closed(swarm, id);
        }
        observed->id = replica.replica_id;
        observed->last = (struct position){replica.last_term, replica.last};
        observed->applied_max =
            nk_min_u64(nk_max_u64(observed->applied_max, replica.applied), replica.last);
        observed->applied = replica.applied;
        observed->digest_first = replica.digest_first;
        observed->digest = replica.digest;
        observed->lease_valid = replica.lease_valid;
        observed->condition = replica.condition;
        observed->configuration = *replica.configuration;
    }
}

/* ---- Queries ---- */

static const struct observed_replica *find_newest_replica(const struct swarm *swarm, uint32_t id)
{
    static const struct observed_replica none;
    const struct observed_replica *newest = &none;
    for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
        const struct observed_replica *replica = &swarm->shards[id].replicas[machine];
        if (is_survivor(swarm, machine) && position_precedes(newest->last, replica->last)) {
            newest = replica;
        }
    }
    return newest;
}

struct position replicas_last_position(const struct swarm *swarm, uint32_t shard)
{
    return find_newest_replica(swarm, shard)->last;
}

machine_set replicas_hosts(const struct swarm *swarm, uint32_t shard)
{
    const struct raft_configuration *configuration =
        &find_newest_replica(swarm, shard)->configuration;
    machine_set hosts = 0;
    for (size_t i = 0; i < configuration->count; i++) {
        for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
            bool listed =
                swarm->scenario.machines[machine].store == configuration->members[i].store;
            hosts |= (machine_set)(listed && is_survivor(swarm, machine)) << machine;
        }
    }
    return hosts;
}

bool replicas_exist_on(const struct swarm *swarm, const struct machine *machine)
{
    machine_set hosts = 0;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        hosts |= replicas_hosts(swarm, id);
    }
    return (hosts & machine_bit(machine)) != 0;
}

struct machine *replicas_leader(struct swarm *swarm, uint32_t shard)
{
    for (size_t i = 0; i < swarm->scenario.world->node_count; i++) {
        struct machine *machine = &swarm->scenario.machines[i];
        if (is_survivor(swarm, i) && machine_shardhost(machine) != NULL &&
            swarm->shards[shard].replicas[i].lease_valid) {
            return machine;
        }
    }
    return NULL;
}

/* Returns whether the stores of the survivors form a quorum. Unlike has_surviving_quorum, this
 * includes the replicas that are waiting to be rebuilt, which vote but cannot be observed. */
static bool has_quorum_of_stores(const struct swarm *swarm,
                                 const struct raft_configuration *configuration)
{
    bool survived[RAFT_MEMBERS_MAX] = {false};
    for (size_t i = 0; i < configuration->count; i++) {
        uint64_t store = configuration->members[i].store;
        for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
            survived[i] |=
                is_survivor(swarm, machine) && swarm->scenario.machines[machine].store == store;
        }
    }
    return raft_has_quorum(configuration, survived);
}

shard_set replicas_unavailable_shards(const struct swarm *swarm)
{
    shard_set unavailable = 0;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        const struct swarm_shard *shard = &swarm->shards[id];
        bool available = false;
        for (size_t machine = 0; machine < swarm->scenario.world->node_count; machine++) {
            const struct observed_replica *replica = &shard->replicas[machine];
            available |= is_survivor(swarm, machine) && replica->lease_valid &&
                         has_quorum_of_stores(swarm, &replica->configuration);
        }
        unavailable |= (shard_set)!available << id;
    }
    return unavailable;
}

bool replicas_are_intact(const struct swarm *swarm)
{
    bool intact = true;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        intact &= swarm->shards[id].closed_us == 0 && swarm->shards[id].mismatch_us == 0;
    }
    return intact;
}

/* ---- Checks ---- */

/* The response may also list the shards of an earlier recovery that may still need a restore. */
void replicas_check_recovery(struct swarm *swarm, const Norikv__V1__RecoverResponse *response)
{
    size_t next = 0;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        const struct shard_restart *restart = &swarm->shards[id].restart;
        bool restarted = restart->term > swarm->disaster.previous_term;
        bool recreated = restarted && restart->last == 0;
        bool listed = next < response->n_recreated_shards && response->recreated_shards[next] == id;
        next += listed;
        if (listed ? (swarm->disaster.recreated >> id & 1) == 0 : recreated) {
            sim_fail(swarm->scenario.world, SIM_CHECK_RECOVERY,
                     "recreated_shards wrongly %s shard %u", listed ? "lists" : "omits", id);
        }
        swarm_count(swarm, recreated   ? EVENT_SHARD_RECREATED
                           : restarted ? EVENT_SHARD_PROMOTED
                                       : EVENT_SHARD_KEPT);
    }
}

/* Updates the time since which a defect has existed. Returns whether the cluster must have detected
 * the defect by now. */
static bool is_overdue(const struct swarm *swarm, bool exists, uint64_t delay_us,
                       uint64_t *since_us)
{
    uint64_t now_us = swarm->scenario.world->now_us;
    *since_us = !exists ? 0 : *since_us != 0 ? *since_us : now_us;
    return exists && now_us - *since_us > delay_us;
}

/* Compares the leader's digest with those of the other replicas that have applied the same entries.
 * Returns whether a mismatch is overdue. The result is false while no comparison is possible. */
static bool is_mismatch_overdue(struct swarm *swarm, uint32_t id,
                                const struct observed_replica *leader)
{
    struct swarm_shard *shard = &swarm->shards[id];
    machine_set hosts = replicas_hosts(swarm, id);
    bool comparable = true;
    bool differs = false;
    for (struct machine *host; (host = machines_pop(&swarm->scenario, &hosts)) != NULL;) {
        const struct observed_replica *replica = &shard->replicas[host->node->number];
        comparable &=
            replica->applied == leader->applied && replica->digest_first == leader->digest_first;
        differs |= replica->digest != leader->digest;
    }
    return comparable && is_overdue(swarm, differs, swarm_detection_us(swarm), &shard->mismatch_us);
}

/* Returns a defect of the shard that the health status must reflect by now, or NULL. The oracle
 * checks that the replicas are running and connected. */
static const char *find_overdue_defect(struct swarm *swarm, uint32_t id)
{
    struct swarm_shard *shard = &swarm->shards[id];
    const struct machine *machine = replicas_leader(swarm, id);
    if (machine == NULL) {
        /* Only a leader compares digests, so the detection time starts again when there is one. */
        shard->mismatch_us = shard->mismatch_us != 0 ? swarm->scenario.world->now_us : 0;
        return NULL;
    }
    const struct observed_replica *leader = &shard->replicas[machine->node->number];
    bool shrunk = is_overdue(swarm, leader->configuration.count < swarm->redundancy,
                             ORACLE_HEALTH_DELAY_US, &shard->shrunk_us);
    bool closed = is_overdue(swarm, leader->condition != NK_SHARD_SERVING, ORACLE_HEALTH_DELAY_US,
                             &shard->closed_us);
    return is_mismatch_overdue(swarm, id, leader) ? "has replicas with different digests"
           : closed                               ? "is not serving"
           : shrunk                               ? "has fewer replicas than it once had"
                                                  : NULL;
}

void replicas_step(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    swarm->redundancy = nk_min_size(swarm->redundancy,
                                    oracle_registry(scenario->oracle)->settings.replication_factor);
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        const char *defect = find_overdue_defect(swarm, id);
        machine_set reporters = defect != NULL ? swarm_members(swarm) : 0;
        for (struct machine *machine; (machine = machines_pop(scenario, &reporters)) != NULL;) {
            if (call_reports_healthy(machine)) {
                sim_fail(scenario->world, SIM_CHECK_HEALTH,
                         "%s reports a healthy cluster, but shard %u %s", machine->node->node_id,
                         id, defect);
            }
        }
    }
}
