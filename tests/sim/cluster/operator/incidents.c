/* Simulates operator errors and accidents that give a process the identity or the address of
 * another process.
 *
 * Clones and rollbacks can be detected only by peers that have communicated with the original.
 * These two incidents therefore start from a healthy cluster and suspend the other faults. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/operator/scenario.h"
#include "tests/sim/cluster/operator/oracle.h"

/* The time for which the operator retries ok-to-stop before it abandons an incident. */
#define OK_TO_STOP_TIMEOUT_MS 2000

/* The time for which the operator retries ok-to-stop before it remounts a second disk. */
#define REMOUNT_TIMEOUT_MS    30000

/* Suspends the faults and waits until the cluster is healthy. Returns false if the cluster or its
 * replication factor is too small to tolerate a node failure, or if a check has failed. */
static bool prepare_healthy_cluster(struct scenario *scenario)
{
    if (machine_set_size(machines_of_kind(scenario, SIM_NODE_MEMBER)) < SCENARIO_MEMBERS_MIN) {
        return false;
    }
    faults_suspend(scenario->faults);
    return scenario_await_health(scenario, SIM_CHECK_REPAIR, "the faults were suspended") &&
           oracle_registry(scenario->oracle)->settings.replication_factor >= SCENARIO_MEMBERS_MIN;
}

/* Returns the sum of the last log indexes of the machine's replicas. The sum grows whenever the
 * machine accepts an entry. */
static uint64_t sum_log_indexes(const struct machine *machine)
{
    const void *shardhost = machine_shardhost(machine);
    uint32_t total_shards = machine->node->config.cluster.total_shards;
    uint64_t sum = 0;
    for (uint32_t shard = 0; shardhost != NULL && shard <= total_shards; shard++) {
        struct shardhost_replica replica;
        sum += shardhost_inspect(shardhost, shard, &replica) ? replica.last : 0;
    }
    return sum;
}

/* Runs the simulation for a while after a machine has started on a copied disk. Fails `check` if
 * the machine accepts or appends a log entry. The baseline is taken when the shardhost has
 * started, because a restart can bring back replicas that the original had already deleted. */
static bool check_copy_does_not_replicate(struct machine *machine, enum sim_check check)
{
    struct scenario *scenario = machine->scenario;
    uint64_t end_us =
        scenario->world->now_us + nk_prng_between(scenario->prng, 1500, 2500) * NK_US_PER_MS;
    uint64_t copied_indexes = sum_log_indexes(machine);
    while (scenario->world->now_us < end_us && scenario_wait(scenario, SCENARIO_STEP_US)) {
        if (sum_log_indexes(machine) > copied_indexes) {
            sim_fail(scenario->world, check, "a copy of the disk of %s participated in replication",
                     machine->node->node_id);
        }
    }
    return !scenario->world->failed;
}

/* ---- Clones ---- */

/* Boots a snapshot of a running node at another address. The original must remain a working member
 * without being restarted. When one process of the clone exits, the others keep running, as they do
 * if each role has its own container. */
static void clone_node(struct scenario *scenario)
{
    if (!prepare_healthy_cluster(scenario)) {
        return;
    }
    struct machine *original = machines_draw_running(scenario);
    struct machine *clone = machine_provision(scenario, SIM_NODE_CLONE);
    memcpy(clone->node->node_id, original->node->node_id, sizeof clone->node->node_id);
    machine_overwrite_disk(clone, machine_copy_disk(original));
    (void)scenario_wait_random(scenario, 0, 500);
    scenario_count(scenario, ACTION_CLONE);
    machine_start(clone);
    if (check_copy_does_not_replicate(clone, SIM_CHECK_CLONE)) {
        machine_retire(clone);
        (void)scenario_await_health(scenario, SIM_CHECK_CLONE, "a clone was shut down");
    }
}

/* ---- Rollbacks ---- */

/* Runs the cluster until the peers have observed a state of the store that is newer than the disk
 * snapshot, that is, a later incarnation or a longer log. Returns false if the store has not
 * reached such a state. */
static bool advance_past_snapshot(struct machine *machine, uint64_t copied_indexes)
{
    struct scenario *scenario = machine->scenario;
    if (nk_prng_chance(scenario->prng, 500000)) {
        return scenario_wait_random(scenario, 300, 1000) &&
               sum_log_indexes(machine) > copied_indexes &&
               scenario_wait_random(scenario, 500, 1000);
    }
    if (!operator_check_stop_until(scenario, machine_bit(machine), OK_TO_STOP_TIMEOUT_MS)) {
        return false;
    }
    operator_stop(scenario, machine_bit(machine));
    if (scenario->world->failed) {
        return false;
    }
    machine_start(machine);
    return scenario_await_health(scenario, SIM_CHECK_REPAIR, "a restart") &&
           scenario_wait_random(scenario, 500, 1000);
}

static void check_fenced(struct machine *machine, uint64_t store)
{
    struct sim_process *shardhost = &machine->node->processes[SIM_SHARDHOST];
    const char *reason;
    if (shardhost->role == NULL || nk_health_ready(shardhost->context.health, &reason)) {
        sim_fail(shardhost->world, SIM_CHECK_ROLLBACK,
                 "%s did not report that its disk was rolled back", machine->node->node_id);
    } else if (machine->store != store || !sim_fs_exists(machine->node->fs, "raft")) {
        sim_fail(shardhost->world, SIM_CHECK_ROLLBACK, "%s has discarded its rolled-back data",
                 machine->node->node_id);
    }
}

/* Restores a node from an earlier disk snapshot. The node must not participate in any Raft group,
 * and must preserve its data until the operator wipes the disk. */
static void roll_back_disk(struct scenario *scenario)
{
    if (!prepare_healthy_cluster(scenario)) {
        return;
    }
    struct machine *machine = machines_draw_running(scenario);
    uint64_t store = machine->store;
    uint64_t copied_indexes = sum_log_indexes(machine);
    struct disk_image *snapshot = machine_copy_disk(machine);
    if (!advance_past_snapshot(machine, copied_indexes) ||
        !operator_check_stop_until(scenario, machine_bit(machine), OK_TO_STOP_TIMEOUT_MS)) {
        disk_image_free(&snapshot);
        return;
    }
    machine_power_off(machine);
    machine_overwrite_disk(machine, snapshot);
    machine->rolled_back = true;
    scenario_count(scenario, ACTION_ROLLBACK);
    (void)scenario_wait_random(scenario, 0, 500);
    machine_start(machine);
    if (check_copy_does_not_replicate(machine, SIM_CHECK_ROLLBACK)) {
        check_fenced(machine, store);
        machine_power_off(machine);
        machine_overwrite_disk(machine, NULL);
        machine_start(machine);
    }
}

/* ---- Unmounted disks ---- */

/* Reboots one node without its disk and without running ok-to-stop first. In a cluster of five or
 * more nodes, two nodes may be rebooted. Some shards may lose their quorum until the disks are
 * remounted. The operator stops no other node in the meantime. */
static void unmount_by_accident(struct scenario *scenario)
{
    if (!prepare_healthy_cluster(scenario)) {
        return;
    }
    faults_resume(scenario->faults);
    machine_set members = machines_of_kind(scenario, SIM_NODE_MEMBER);
    machine_set victims = machine_bit(machines_draw(scenario, members));
    if (machine_set_size(members) >= 5) {
        victims |= machine_bit(machines_draw(scenario, members & ~victims));
    }
    machine_set remaining = victims;
    for (struct machine *machine; (machine = machines_pop(scenario, &remaining)) != NULL;) {
        machine_power_off(machine);
        disk_image_free(&machine->unmounted);
        machine->missing_store = machine->store;
        machine->unmounted = machine_swap_disk(machine, NULL);
        machine_start(machine);
        scenario_count(scenario, ACTION_UNMOUNT_BY_ACCIDENT);
    }
    (void)scenario_wait_random(scenario, 100, 5000);
    for (struct machine *machine; (machine = machines_pop(scenario, &victims)) != NULL;) {
        machine_power_off(machine);
        machine_overwrite_disk(machine, machine->unmounted);
        machine->unmounted = NULL;
        machine->missing_store = 0;
        machine_start(machine);
        (void)scenario_wait_random(scenario, 0, 500);

        /* Remounting discards the interim store, and both interim stores may have received replicas
         * of the same shard. */
        if (victims != 0) {
            (void)operator_check_stop_until(scenario, victims, REMOUNT_TIMEOUT_MS);
        }
    }
}

/* ---- A second cluster ---- */

/* Gives the second cluster the same shard count as the first cluster, and node IDs that also occur
 * in the first cluster. */
void incidents_start_foreign_cluster(struct scenario *scenario)
{
    uint64_t size = nk_prng_between(scenario->prng, 1, 2);
    for (unsigned i = 0; i < size; i++) {
        struct sim_node *node = machine_provision(scenario, SIM_NODE_FOREIGN)->node;
        (void)snprintf(node->node_id, sizeof node->node_id, "n%u", i);
        scenario->foreign_hosts[node->host] = true;
    }
    machine_set foreign = machines_of_kind(scenario, SIM_NODE_FOREIGN);
    for (struct machine *machine; (machine = machines_pop(scenario, &foreign)) != NULL;) {
        machine_start(machine);
    }
}

/* Returns whether every machine of both clusters has persisted its cluster ID. */
static bool all_have_cluster_ids(struct scenario *scenario)
{
    machine_set used =
        machines_of_kind(scenario, SIM_NODE_MEMBER) | machines_of_kind(scenario, SIM_NODE_FOREIGN);
    for (struct machine *machine; (machine = machines_pop(scenario, &used)) != NULL;) {
        if (!machine->has_cluster) {
            return false;
        }
    }
    return true;
}

/* Reboots a member and a node of the second cluster with each other's addresses. */
static void swap_addresses(struct scenario *scenario, struct machine *foreign)
{
    struct machine *member = machines_draw_running(scenario);
    if (member == NULL ||
        !operator_check_stop_until(scenario, machine_bit(member), OK_TO_STOP_TIMEOUT_MS) ||
        !all_have_cluster_ids(scenario)) {
        return;
    }
    uint8_t host = member->node->host;
    machine_power_off(member);
    machine_power_off(foreign);
    sim_node_set_host(member->node, foreign->node->host);
    sim_node_set_host(foreign->node, host);
    scenario->foreign_hosts[host] = true;
    scenario_count(scenario, ACTION_ADDRESS_REUSE);
    machine_start(foreign);
    member->start_us =
        scenario->world->now_us + nk_prng_between(scenario->prng, 1, 4000) * NK_US_PER_MS;
}

void incidents_run_random(struct scenario *scenario)
{
    struct machine *foreign = machines_draw(scenario, machines_of_kind(scenario, SIM_NODE_FOREIGN));
    uint64_t kind = nk_prng_below(scenario->prng, 5);
    if (foreign != NULL) {
        swap_addresses(scenario, foreign);
    } else if (kind == 0) {
        clone_node(scenario);
    } else if (kind == 1) {
        roll_back_disk(scenario);
    } else if (kind == 2) {
        unmount_by_accident(scenario);
    }
}
