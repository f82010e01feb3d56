/* Performs routine maintenance as described in the manual. The operator is unaware of the faults
 * and relies only on ok-to-stop. The operator does not wait for one node to restart before checking
 * the next node, so only ok-to-stop limits how many nodes are down at once. */

#include "tests/sim/cluster/operator/calls.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/operator/scenario.h"
#include "tests/sim/cluster/operator/oracle.h"

#define DOWNTIME_MS_MAX 2500

static size_t member_count(const struct scenario *scenario)
{
    return machine_set_size(machines_of_kind(scenario, SIM_NODE_MEMBER));
}

/* ---- ok-to-stop ---- */

bool operator_check_stop(struct scenario *scenario, machine_set targets)
{
    struct machine *via = machines_draw_running(scenario);
    if (via == NULL) {
        return false;
    }
    uint64_t cancel_us = UINT64_MAX;
    if (nk_prng_chance(scenario->prng, 100000)) {
        cancel_us = scenario->world->now_us + nk_prng_below(scenario->prng, 3 * SCENARIO_STEP_US);
    }
    sim_trace(scenario->world, "ok-to-stop", via->node->node_id, targets);
    oracle_begin_stop_request(scenario->oracle);
    struct call *call = call_ok_to_stop(via, targets);
    while (call_result(call) == CALL_PENDING && scenario->world->now_us < cancel_us &&
           scenario_wait(scenario, SCENARIO_STEP_US)) {
    }
    enum call_result result = call_result(call);
    call_close(&call);
    if (result == CALL_SUCCEEDED) {
        oracle_check_stop_allowed(scenario->oracle, targets);
    }
    scenario_count(scenario, result == CALL_SUCCEEDED ? ACTION_STOP_ALLOWED
                             : result == CALL_PENDING ? ACTION_CANCEL
                                                      : ACTION_STOP_DENIED);
    return result == CALL_SUCCEEDED && !scenario->world->failed;
}

bool operator_check_stop_until(struct scenario *scenario, machine_set targets, uint64_t timeout_ms)
{
    uint64_t deadline_us = scenario->world->now_us + timeout_ms * NK_US_PER_MS;
    while (!operator_check_stop(scenario, targets)) {
        if (scenario->world->now_us >= deadline_us || !scenario_wait_random(scenario, 10, 200)) {
            return false;
        }
    }
    return true;
}

void operator_stop(struct scenario *scenario, machine_set targets)
{
    if (faults_in_effect(scenario->faults)) {
        scenario_count(scenario, ACTION_STOP_DURING_FAULT);
    }
    if (machine_set_size(targets | machines_members_in(scenario, MACHINE_OFF)) > 1) {
        scenario_count(scenario, ACTION_STOP_SECOND_NODE);
    }
    bool graceful = nk_prng_chance(scenario->prng, 500000);
    for (struct machine *machine; (machine = machines_pop(scenario, &targets)) != NULL;) {
        if (graceful) {
            machine_stop(machine);
        } else {
            machine_power_off(machine);
        }
    }
    while (machines_members_in(scenario, MACHINE_STOPPING) != 0 &&
           scenario_wait(scenario, SCENARIO_STEP_US)) {
    }
}

/* ---- Actions ---- */

/* Occasionally configures the machine with a different replication factor. This happens only after
 * the bootstrap, because the initial nodes must agree on the value. */
static void edit_configuration(struct scenario *scenario, struct machine *machine)
{
    static const uint32_t factors[] = {1, 1, 2, 3, 5};
    uint32_t factor = factors[nk_prng_below(scenario->prng, NK_COUNT_OF(factors))];
    if (oracle_registry(scenario->oracle)->store_count > 0 &&
        nk_prng_chance(scenario->prng, 400000) &&
        factor != scenario->world->config.cluster.replication_factor) {
        machine->node->config.cluster.replication_factor = factor;
        scenario_count(scenario, ACTION_MISCONFIGURE);
    }
}

static void schedule_start(struct scenario *scenario, struct machine *machine)
{
    uint64_t ms_max = nk_prng_chance(scenario->prng, 500000) ? DOWNTIME_MS_MAX : 100;
    edit_configuration(scenario, machine);
    machine->start_us =
        scenario->world->now_us + nk_prng_between(scenario->prng, 1, ms_max) * NK_US_PER_MS;
}

static void add_node(struct scenario *scenario)
{
    struct machine *machine = machine_provision(scenario, SIM_NODE_MEMBER);
    edit_configuration(scenario, machine);
    machine_start(machine);
    if (nk_prng_chance(scenario->prng, 200000)) {
        faults_inject(scenario->faults);
    }
    scenario_count(scenario,
                   faults_in_effect(scenario->faults) ? ACTION_ADD_DURING_FAULT : ACTION_ADD);
}

/* Retires a stopped machine and starts a node with a new ID, sometimes at the same address.
 * operator_step removes the old node from the cluster. */
static void replace_node(struct scenario *scenario, struct machine *machine)
{
    uint8_t host = machine->node->host;
    machine_retire(machine);
    struct machine *successor = machine_provision(scenario, SIM_NODE_MEMBER);
    if (nk_prng_chance(scenario->prng, 500000)) {
        sim_node_set_host(successor->node, host);
    }
    schedule_start(scenario, successor);
    scenario_count(scenario, ACTION_REPLACE);
}

/* Performs a random kind of maintenance on a machine that has just been stopped. */
static void perform_maintenance(struct scenario *scenario, struct machine *machine)
{
    uint64_t kind = nk_prng_below(scenario->prng, 10);
    if (machine->unmounted != NULL) {
        machine_overwrite_disk(machine, machine->unmounted);
        machine->unmounted = NULL;
        sim_trace(scenario->world, "remount", machine->node->node_id, machine->store);
    } else if (kind < 2) {
        replace_node(scenario, machine);
        return;
    } else if (kind < 3 && member_count(scenario) > SCENARIO_MEMBERS_MIN) {
        machine_retire(machine);
        scenario_count(scenario, ACTION_SHRINK);
        return;
    } else if (kind < 5) {
        machine_overwrite_disk(machine, NULL);
        scenario_count(scenario, ACTION_WIPE);
    } else if (kind < 7) {
        machine->unmounted = machine_swap_disk(machine, NULL);
        scenario_count(scenario, ACTION_UNMOUNT);
    } else {
        scenario_count(scenario, ACTION_RESTART);
    }
    schedule_start(scenario, machine);
}

/* Chooses one running member, or sometimes two. A node whose disk is not mounted is preferred, so
 * that some disks are remounted before their stores are removed from the cluster. */
static machine_set choose_targets(struct scenario *scenario)
{
    machine_set running = machines_members_in(scenario, MACHINE_ON);
    struct machine *first = machines_draw(scenario, running);
    if (first == NULL) {
        return 0;
    }
    machine_set remaining = running;
    for (struct machine *machine; (machine = machines_pop(scenario, &remaining)) != NULL;) {
        if (machine->unmounted != NULL && nk_prng_chance(scenario->prng, 600000)) {
            first = machine;
        }
    }
    bool stop_two = nk_prng_chance(scenario->prng, 150000);
    return machine_bit(first) | (stop_two ? machine_bit(machines_draw(scenario, running)) : 0);
}

void operator_perform_action(struct scenario *scenario)
{
    placement_request_change(scenario);
    size_t members = member_count(scenario);
    uint32_t add_chance = members < SCENARIO_MEMBERS_MIN   ? 600000
                          : members < SCENARIO_MEMBERS_MAX ? 80000
                                                           : 0;
    if (oracle_has_cluster(scenario->oracle) && nk_prng_chance(scenario->prng, add_chance)) {
        add_node(scenario);
        return;
    }
    machine_set targets = choose_targets(scenario);
    if (targets == 0 || !operator_check_stop_until(scenario, targets, 300)) {
        return;
    }

    /* Sometimes wait before stopping the nodes, because the ok-to-stop result must remain valid
     * while the cluster continues to repair and up-replicate its groups. */
    if (nk_prng_chance(scenario->prng, 200000) && !scenario_wait_random(scenario, 1, 1500)) {
        return;
    }
    operator_stop(scenario, targets);
    for (struct machine *machine;
         !scenario->world->failed && (machine = machines_pop(scenario, &targets)) != NULL;) {
        perform_maintenance(scenario, machine);
    }
}

/* ---- Background tasks ---- */

/* Returns whether a member has the record's node ID or store. A member that was unreachable during
 * the bootstrap may be registered under a placeholder name. */
static bool is_member(struct scenario *scenario, const struct nk_store_record *record)
{
    machine_set members = machines_of_kind(scenario, SIM_NODE_MEMBER);
    for (struct machine *machine; (machine = machines_pop(scenario, &members)) != NULL;) {
        if (strcmp(machine->node->node_id, record->node_id) == 0 ||
            machine->store == record->store) {
            return true;
        }
    }
    return false;
}

/* Returns the ID of a retired node that the cluster still lists, or NULL. */
static const char *find_retired_node(struct scenario *scenario)
{
    const struct nk_cluster_registry *registry = oracle_registry(scenario->oracle);
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (nk_store_in_service(record->state) && !is_member(scenario, record)) {
            return record->node_id;
        }
    }
    return NULL;
}

static void remove_retired_nodes(struct scenario *scenario)
{
    if (scenario->removal != NULL) {
        enum call_result result = call_result(scenario->removal);
        if (result == CALL_PENDING && !nk_prng_chance(scenario->prng, 50000)) {
            return;
        }
        if (result == CALL_SUCCEEDED || result == CALL_PENDING) {
            scenario_count(scenario, result == CALL_SUCCEEDED ? ACTION_REMOVE : ACTION_CANCEL);
        }
        call_close(&scenario->removal);
    }
    const char *node_id = find_retired_node(scenario);
    if (node_id != NULL && nk_prng_chance(scenario->prng, 50000)) {
        struct machine *via = machines_draw_running(scenario);
        scenario->removal = via != NULL ? call_remove_node(via, node_id) : NULL;
    }
}

void operator_wipe_rejected(struct scenario *scenario)
{
    machine_set rejected = machines_members_in(scenario, MACHINE_REJECTED);
    for (struct machine *machine; (machine = machines_pop(scenario, &rejected)) != NULL;) {
        machine_power_off(machine);
        machine_overwrite_disk(machine, NULL);
        machine_start(machine);
        scenario_count(scenario, ACTION_REMOUNT_REMOVED);
    }
}

void operator_step(struct scenario *scenario)
{
    remove_retired_nodes(scenario);
    operator_wipe_rejected(scenario);
}
