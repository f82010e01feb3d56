/* The actions that change the placement of the replicas, or that force the cluster to change it. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The space that the clients' writes, the log and the compactions may need on one disk. */
#define WORKLOAD_BYTES (384 * NK_KIB)

/* On a small disk, the reserve is an eighth of the capacity. Copies stop when 85% is used, which
 * leaves a fortieth of the capacity to the workload. */
#define CAPACITY_BYTES (40 * WORKLOAD_BYTES)
#define RESERVE_BYTES  (CAPACITY_BYTES / 8)

/* A disk without space may not keep more dead records for longer than RECLAIM_MS. */
#define DEAD_BYTES_MAX (WORKLOAD_BYTES / 8)
#define RECLAIM_MS     10000

/* The headroom that remains while the ballast is overwritten. It must hold the active log segment,
 * a table that is written during a measurement, and the new keys of the other clients. */
#define TIGHT_BYTES    (WORKLOAD_BYTES / 2)

/* The shardhosts measure their disks once per second. */
#define MEASURED_MS    1100

/* The time for which the operator waits for a move or a decommission. */
#define MOVE_WAIT_MS   3000

/* The time within which the replicas of an offline node are normally replaced. */
#define OUTAGE_MS      10000

bool actions_add_node(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    size_t members_max = nk_max_size(SCENARIO_MEMBERS_MAX, scenario->world->options.nodes + 1);
    if (machine_set_size(swarm_members(swarm)) >= members_max ||
        machines_of_kind(scenario, SIM_NODE_SPARE) == 0) {
        return false;
    }
    machine_start(machine_provision(scenario, SIM_NODE_MEMBER));
    return true;
}

/* ---- Moves ---- */

void actions_request_move(struct swarm *swarm, uint32_t shard, struct machine *from,
                          struct machine *to, bool transfers_leader)
{
    Norikv__V1__ShardReplica target = NORIKV__V1__SHARD_REPLICA__INIT;
    target.node_id = to->node->node_id;
    target.leader = transfers_leader;
    Norikv__V1__ShardReplica source = NORIKV__V1__SHARD_REPLICA__INIT;
    source.leaving = true;
    Norikv__V1__ShardReplica *replicas[] = {&target, &source};
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.id = shard;
    request.replicas = replicas;
    request.n_replicas = 1;
    if (from != NULL) {
        source.node_id = from->node->node_id;
        request.n_replicas++;
    }
    sim_trace(swarm->scenario.world, "move", target.node_id, shard);
    call_close(&swarm->move);
    swarm->move =
        call_submit(machines_draw_running(&swarm->scenario), GATEWAY_OP_TRANSFER, &request.base);
}

bool actions_move_has_ended(struct swarm *swarm)
{
    return swarm->move == NULL || call_result(swarm->move) != CALL_PENDING;
}

/* Returns a running member without a replica of the shard and outside `excluded`, after adding a
 * node if there is none. Returns NULL if that is impossible. */
static struct machine *obtain_target(struct swarm *swarm, uint32_t shard, machine_set excluded)
{
    struct scenario *scenario = &swarm->scenario;
    excluded |= replicas_hosts(swarm, shard);
    if ((machines_members_in(scenario, MACHINE_ON) & ~excluded) == 0 && actions_add_node(swarm)) {
        (void)scenario_wait_random(scenario, 500, 1500);
    }
    return machines_draw(scenario, machines_members_in(scenario, MACHINE_ON) & ~excluded);
}

void actions_move_replica(struct swarm *swarm)
{
    uint32_t shard = swarm_draw_shard(swarm);
    struct machine *to = obtain_target(swarm, shard, 0);
    if (to == NULL) {
        return;
    }
    interruptions_plan(swarm, PHASE_MOVE_COPYING, PHASE_MOVE_SWITCHING);
    swarm->trap.shard = shard;
    swarm->trap.subject = to;
    actions_request_move(swarm, shard,
                         machines_draw(&swarm->scenario, replicas_hosts(swarm, shard)), to,
                         swarm_chance(swarm, 30));
    interruptions_run(swarm, MOVE_WAIT_MS / 2);
}

bool actions_request_decommission(struct swarm *swarm, struct machine *machine, bool cancel)
{
    Norikv__V1__DecommissionNodeRequest request = NORIKV__V1__DECOMMISSION_NODE_REQUEST__INIT;
    request.node_id = machine->node->node_id;
    request.cancel = cancel;
    swarm->leaving |= machine_bit(machine);
    return swarm_call(swarm, GATEWAY_OP_DECOMMISSION_NODE, &request.base,
                      &norikv__v1__decommission_node_response__descriptor) != NULL;
}

void actions_decommission(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    const struct nk_cluster_registry *registry = oracle_registry(scenario->oracle);
    if (nk_cluster_registry_count(registry, NK_STORE_ACTIVE) <=
            registry->settings.replication_factor &&
        actions_add_node(swarm)) {
        (void)scenario_wait_random(scenario, 500, 1500);
    }
    struct machine *machine = machines_draw(scenario, swarm_members(swarm));
    if (actions_request_decommission(swarm, machine, false)) {
        interruptions_plan(swarm, PHASE_DECOMMISSION_DRAINING, PHASE_DECOMMISSION_DRAINED);
        swarm->trap.subject = machine;
        interruptions_run(swarm, MOVE_WAIT_MS);
    }
}

void actions_vacate(struct swarm *swarm, uint32_t shard, struct machine *leader, size_t count_max)
{
    struct scenario *scenario = &swarm->scenario;
    machine_set hosts = replicas_hosts(swarm, shard);
    machine_set remaining = hosts & ~machine_bit(leader);
    for (struct machine *from;
         count_max-- > 0 && (from = machines_pop(scenario, &remaining)) != NULL;) {
        struct machine *to = obtain_target(swarm, shard, hosts);
        if (to == NULL) {
            return;
        }
        actions_request_move(swarm, shard, NULL, leader, true);
        (void)swarm_await(swarm, MOVE_WAIT_MS / 3, actions_move_has_ended);
        if (swarm_has(swarm, FEATURE_DECOMMISSIONS) && swarm_chance(swarm, 30)) {
            (void)actions_request_decommission(swarm, from, false);
            (void)scenario_wait_random(scenario, 1, MOVE_WAIT_MS);
        } else {
            actions_request_move(swarm, shard, from, to, false);
            (void)swarm_await(swarm, MOVE_WAIT_MS, actions_move_has_ended);
        }
    }
}

void actions_change_factor(struct swarm *swarm)
{
    placement_request_factor(&swarm->scenario, machines_draw_running(&swarm->scenario));
}

void actions_churn(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    for (uint64_t count = nk_prng_between(scenario->prng, 1, 4); count > 0; count--) {
        struct machine *via = machines_draw_running(scenario);
        uint64_t kind = via != NULL ? nk_prng_below(scenario->prng, 6) : UINT64_MAX;
        if (kind == 0 && swarm_has(swarm, FEATURE_FACTORS)) {
            actions_change_factor(swarm);
        } else if (kind == 1) {
            (void)actions_add_node(swarm);
        } else if (kind == 2 && swarm_has(swarm, FEATURE_PARTITIONS)) {
            faults_inject(scenario->faults);
        } else if (kind == 3) {
            for (size_t i = 0; i < 20 && scenario_wait(scenario, 3 * SCENARIO_STEP_US); i++) {
                sim_transfer_leader(via->node);
            }
        } else if (via != NULL && swarm_has(swarm, FEATURE_MOVES)) {
            sim_move_replica(via->node);
        }
        (void)scenario_wait_random(scenario, 1, swarm_chance(swarm, 60) ? 50 : 1500);
    }
}

/* ---- Failures ---- */

void actions_crash(struct swarm *swarm)
{
    struct machine *victim = machines_draw_running(&swarm->scenario);
    if (victim != NULL) {
        faults_crash(swarm->scenario.faults, victim);
    }
}

/* The clients avoid the paused machine, so that its state becomes outdated. Shortly before it
 * resumes, they all return to it, and their requests are the first that it serves. */
void actions_pause_machine(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    uint32_t shard = swarm_draw_shard(swarm);
    struct machine *victim = replicas_leader(swarm, shard);
    if (victim == NULL) {
        return;
    }
    uint64_t avoided_us = nk_prng_between(scenario->prng, 1, 300) * SCENARIO_STEP_US;
    uint64_t preferred_us = nk_prng_between(scenario->prng, 1, 20) * SCENARIO_STEP_US;
    faults_pause(scenario->faults, victim, avoided_us + preferred_us);
    scenario->avoided = machine_bit(victim);
    (void)scenario_wait(scenario, avoided_us);
    scenario->avoided = ~machine_bit(victim);
    (void)scenario_wait(scenario, preferred_us);
    scenario->avoided = 0;
    if (replicas_last_position(swarm, shard).term >
        swarm->shards[shard].replicas[victim->node->number].last.term) {
        swarm_count(swarm, EVENT_PAUSED_LEADER_REPLACED);
    }
}

static bool is_outage_repaired(struct swarm *swarm)
{
    machine_set offline = machines_members_in(&swarm->scenario, MACHINE_OFF);
    return offline == 0 || !replicas_exist_on(swarm, machines_pop(&swarm->scenario, &offline));
}

void actions_cause_outage(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    if (machines_members_in(scenario, MACHINE_OFF) != 0) {
        scenario_start_members(scenario);
        return;
    }
    if (machine_set_size(swarm_members(swarm)) <=
        oracle_registry(scenario->oracle)->settings.replication_factor) {
        (void)actions_add_node(swarm);
    }
    struct machine *victim = machines_draw(scenario, swarm->established & swarm_members(swarm));
    if (victim == NULL || machine_set_size(swarm_members(swarm)) < 2) {
        return;
    }
    sim_trace(scenario->world, "outage", victim->node->node_id, 0);
    machine_power_off(victim);
    if (!swarm_await(swarm, OUTAGE_MS, is_outage_repaired)) {
        return;
    }
    swarm_count(swarm, EVENT_OUTAGE_REPAIRED);
    if (swarm_has(swarm, FEATURE_BACKUPS) && swarm_chance(swarm, 60)) {
        jobs_create_backup(swarm);
    }
    if (swarm_has(swarm, FEATURE_DISASTERS) && swarm_chance(swarm, 60)) {
        disaster_strike(swarm);
    }
}

/* ---- Disks ---- */

/* Other data occupies most of each disk, because the simulator could not afford to write it. That
 * data appears at once, so placement is paused until every shardhost has measured its disk. */
void actions_shrink_disks(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    machine_set members = swarm_members(swarm);
    swarm->has_small_disks = true;
    swarm->has_fixed_disks = swarm_chance(swarm, 50);
    for (struct machine *machine; (machine = machines_pop(scenario, &members)) != NULL;) {
        sim_process_pause(&machine->node->processes[SIM_ADMIN], MEASURED_MS * NK_US_PER_MS);
        struct sim_fs *fs = machine->node->fs;
        uint64_t limit = sim_fs_used_bytes(fs) + RESERVE_BYTES + WORKLOAD_BYTES +
                         nk_prng_below(scenario->prng, WORKLOAD_BYTES);

        /* The largest tenant cannot use the margin (shardhost/maintenance/tenant_margin.h). */
        limit += nk_min_u64(RESERVE_BYTES / 2, (limit - RESERVE_BYTES) / 3);
        if (limit < CAPACITY_BYTES && swarm_chance(swarm, 90)) {
            sim_trace(scenario->world, "small-disk", machine->node->node_id, limit);
            sim_fs_limit_space(fs, limit);
            sim_fs_set_foreign_bytes(fs, CAPACITY_BYTES - limit);
        }
    }
    (void)scenario_wait_random(scenario, MEASURED_MS, 1500);
}

static int64_t headroom_bytes(const struct machine *machine)
{
    struct shardhost_store store = {0};
    if (machine_shardhost(machine) != NULL) {
        shardhost_inspect_store(machine_shardhost(machine), &store);
    }
    return store.headroom_bytes;
}

static bool has_dead_data(const struct machine *machine, shard_set ignored)
{
    const void *role = machine_shardhost(machine);
    uint64_t bytes = 0;
    for (uint32_t id = 0; role != NULL && id <= SWARM_SHARDS_MAX; id++) {
        bytes += (ignored >> id & 1) == 0 ? shardhost_dead_bytes(role, id) : 0;
    }
    return bytes > DEAD_BYTES_MAX;
}

static bool has_reclaimed_space(struct swarm *swarm)
{
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &members)) != NULL;) {
        if (headroom_bytes(machine) < 0 && has_dead_data(machine, 0)) {
            return false;
        }
    }
    return true;
}

/* Other files take most of the headroom for the duration, because the regular compactions would
 * keep the dead records within WORKLOAD_BYTES. */
void actions_overwrite_ballast(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    uint64_t taken_bytes[SIM_NODES_MAX] = {0};
    size_t count = scenario->world->node_count;
    for (size_t i = 0; i < count; i++) {
        int64_t bytes = headroom_bytes(&scenario->machines[i]);
        if (bytes > (int64_t)TIGHT_BYTES && bytes < (int64_t)CAPACITY_BYTES) {
            taken_bytes[i] = (uint64_t)bytes - TIGHT_BYTES;
            sim_fs_take_space(scenario->machines[i].node->fs, taken_bytes[i]);
        }
    }
    writers_overwrite_ballast(swarm);
    (void)swarm_await(swarm, RECLAIM_MS, writers_have_overwritten);

    /* Puts that wait for space can take longer, and would keep adding dead records. */
    writers_stop_overwriting(swarm);
    if (!swarm_await(swarm, RECLAIM_MS, has_reclaimed_space) && !scenario->world->failed) {
        sim_fail(scenario->world, SIM_CHECK_SPACE, "a disk remains full of dead records");
    }
    for (size_t i = 0; i < count; i++) {
        sim_fs_add_space(scenario->machines[i].node->fs, taken_bytes[i]);
    }
    (void)scenario_wait_random(scenario, MEASURED_MS, 1500);
}

void actions_enlarge_disks(struct swarm *swarm, machine_set machines, shard_set restored)
{
    swarm_count(swarm, EVENT_ADVICE_ENLARGE_DISKS);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &machines)) != NULL;) {
        if (has_dead_data(machine, restored)) {
            sim_trace(swarm->scenario.world, "disk-has-dead-data", machine->node->node_id, 0);
            continue;
        }
        sim_trace(swarm->scenario.world, "enlarge-disk", machine->node->node_id, WORKLOAD_BYTES);
        sim_fs_add_space(machine->node->fs, WORKLOAD_BYTES);
    }
}
