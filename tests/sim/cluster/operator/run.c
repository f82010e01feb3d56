/* The phases of an operator run: bootstrap, maintenance under faults, and recovery. */

#include "tests/sim/cluster/operator/run.h"

#include <inttypes.h>

#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/operator/calls.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/operator/scenario.h"
#include "tests/sim/cluster/operator/oracle.h"
#include "tests/sim/cluster/swarm/run.h"

static const char *const action_names[ACTION_COUNT] = {
    [ACTION_STOP_ALLOWED] = "ok-to-stop succeeded",
    [ACTION_STOP_DENIED] = "ok-to-stop denied or failed",
    [ACTION_STOP_DURING_FAULT] = "node stopped during a network fault",
    [ACTION_STOP_SECOND_NODE] = "several nodes stopped at the same time",
    [ACTION_RESTART] = "node restarted",
    [ACTION_WIPE] = "node wiped",
    [ACTION_REPLACE] = "node replaced under a new node ID",
    [ACTION_SHRINK] = "node retired without a replacement",
    [ACTION_REMOVE] = "remove succeeded",
    [ACTION_ADD] = "node added",
    [ACTION_ADD_DURING_FAULT] = "node added during a network fault",
    [ACTION_DECOMMISSION] = "decommission started",
    [ACTION_DECOMMISSIONED] = "decommissioned store removed",
    [ACTION_CANCEL_DECOMMISSION] = "decommission canceled",
    [ACTION_SET_FACTOR] = "replication factor set",
    [ACTION_CHANGE_ZONE] = "zone assigned",
    [ACTION_TWO_ADMINS] = "two admin processes active",
    [ACTION_MISCONFIGURE] = "node configured with another replication factor",
    [ACTION_CANCEL] = "ok-to-stop or remove canceled",
    [ACTION_UNMOUNT] = "disk unmounted after ok-to-stop",
    [ACTION_UNMOUNT_BY_ACCIDENT] = "disk unmounted without ok-to-stop",
    [ACTION_REMOUNT_REPLACED] = "replaced store became active again",
    [ACTION_REMOUNT_REMOVED] = "removed store returned and was wiped",
    [ACTION_CLONE] = "node cloned",
    [ACTION_ROLLBACK] = "disk rolled back",
    [ACTION_ADDRESS_REUSE] = "address taken over by another cluster",
    [ACTION_PARTITION] = "node isolated",
    [ACTION_PARTIAL_PARTITION] = "partial partition",
    [ACTION_ONE_WAY_PARTITION] = "one-way partition",
    [ACTION_LARGE_FRAMES_DROPPED] = "link dropped large frames",
    [ACTION_CRASH] = "node or process crashed",
    [ACTION_EVICTION] = "voter eviction verified",
    [ACTION_HEALTHY_REPORT] = "healthy status verified",
};

const char *scenario_action_name(size_t action)
{
    return action_names[action];
}

void scenario_count(struct scenario *scenario, enum scenario_action action)
{
    scenario->coverage->counts[action]++;
    if (action != ACTION_HEALTHY_REPORT) {
        sim_trace(scenario->world, "operator", action_names[action], 0);
    }
}

/* ---- Hooks ---- */

static struct machine *machine_of(const struct sim_process *process)
{
    return &process->world->scenario->machines[process->node->number];
}

/* Returns whether the machine's shardhost knows that `store` is banned. */
static bool knows_ban(const struct machine *machine, uint64_t store)
{
    struct shardhost_store local = {0};
    if (machine_shardhost(machine) != NULL) {
        shardhost_inspect_store(machine_shardhost(machine), &local);
    }
    return local.registry != NULL && nk_cluster_registry_is_banned(local.registry, store);
}

/* Returns whether a lost machine has the same node ID, and the machine cannot know that the lost
 * machine is banned. Either of them may then win the conflict. */
static bool competes_with_lost_machine(const struct machine *machine)
{
    machine_set lost = machines_of_kind(machine->scenario, SIM_NODE_LOST);
    for (struct machine *other; (other = machines_pop(machine->scenario, &lost)) != NULL;) {
        if (strcmp(other->node->node_id, machine->node->node_id) == 0 &&
            !knows_ban(machine, other->store)) {
            return true;
        }
    }
    return false;
}

static bool may_be_rejected(const struct sim_process *process)
{
    const struct machine *machine = machine_of(process);
    const struct nk_cluster_registry *registry = oracle_registry(machine->scenario->oracle);
    return machine->node->kind == SIM_NODE_CLONE || machine->node->kind == SIM_NODE_LOST ||
           (process->role_type == SIM_GOSSIP && competes_with_lost_machine(machine)) ||
           nk_cluster_registry_state(registry, machine->store) == NK_STORE_REMOVED;
}

void scenario_observe(struct sim_process *process)
{
    struct scenario *scenario = process->world->scenario;
    if (process->node->kind == SIM_NODE_LOST) {
        if (process->role_type == SIM_SHARDHOST) {
            oracle_observe_lost(scenario->oracle, machine_of(process));
        }
        return;
    }
    if (scenario->swarm != NULL) {
        swarm_observe(scenario->swarm, process);
    }
    if (process->role_type == SIM_SHARDHOST) {
        oracle_observe(scenario->oracle, machine_of(process));
    }
}

void scenario_observe_frame(struct sim_process *from, nk_peer peer, struct nk_bytes frame)
{
    if (from->world->scenario->swarm != NULL) {
        swarm_observe_frame(from->world->scenario->swarm, from, peer, frame);
    }
}

bool scenario_accept_mismatch(struct sim_process *process, uint64_t shard)
{
    struct swarm *swarm = process->world->scenario->swarm;
    return swarm != NULL && swarm_explains_mismatch(swarm, process->node, shard);
}

bool scenario_expects_errors(const struct sim_process *process)
{
    const struct machine *machine = machine_of(process);
    return machine->rolled_back || may_be_rejected(process);
}

bool scenario_accept_exit(struct sim_process *process)
{
    struct machine *machine = machine_of(process);
    bool expected = may_be_rejected(process);
    if (expected && machine->state == MACHINE_ON) {
        machine->state = MACHINE_REJECTED;
    }
    return expected;
}

/* ---- Waiting ---- */

static void check_one_health_report(struct scenario *scenario)
{
    struct machine *machine = machines_draw_running(scenario);
    if (machine != NULL && call_reports_healthy(machine)) {
        scenario_count(scenario, ACTION_HEALTHY_REPORT);
        oracle_check_healthy_report(scenario->oracle, machine);
    }
}

bool scenario_wait(struct scenario *scenario, uint64_t duration_us)
{
    struct sim_world *world = scenario->world;
    uint64_t end_us = world->now_us + duration_us;
    while (!world->failed && world->now_us < end_us) {
        machines_step(scenario);
        if (scenario->swarm != NULL) {
            swarm_step(scenario->swarm);
        } else {
            operator_step(scenario);
            placement_step(scenario);
        }
        faults_step(scenario->faults);
        oracle_sample(scenario->oracle);
        sim_world_advance(world, SCENARIO_STEP_US);
        oracle_sample(scenario->oracle);
        check_one_health_report(scenario);
    }
    return !world->failed;
}

bool scenario_wait_random(struct scenario *scenario, uint64_t min_ms, uint64_t max_ms)
{
    return scenario_wait(scenario, nk_prng_between(scenario->prng, min_ms, max_ms) * NK_US_PER_MS);
}

/* Returns whether a member is ready, and its gateway reports the given reason for the cluster's
 * health. The reason of a healthy cluster is empty. */
static bool member_is_healthy(struct machine *machine, const char *expected, struct nk_text *reason)
{
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        struct sim_process *process = &machine->node->processes[role_type];
        const char *cause = "not running";
        if (process->role == NULL || !nk_health_ready(process->context.health, &cause)) {
            nk_text_printf(reason, "%s is not ready: %s", process->name, cause);
            return false;
        }
    }
    struct nk_health *health = machine->node->processes[SIM_GATEWAY].context.health;
    if (strcmp(nk_health_reason(health), expected) != 0) {
        nk_text_printf(reason, "%s reports an unexpected health: ", machine->node->node_id);
        struct nk_buf json = {0};
        nk_health_json(health, &json);
        nk_text_add_bytes(reason, nk_buf_bytes(&json));
        nk_buf_deinit(&json);
        return false;
    }
    return true;
}

bool scenario_is_healthy(struct scenario *scenario, struct nk_text *reason)
{
    if (scenario->placement_call != NULL) {
        nk_text_add(reason, "a placement request is pending");
        return false;
    }
    bool healthy = oracle_fully_replicated(scenario->oracle, reason);
    bool has_shrunk = nk_cluster_registry_missing_nodes(oracle_registry(scenario->oracle)) > 0;
    machine_set members = machines_of_kind(scenario, SIM_NODE_MEMBER);
    for (struct machine *machine;
         healthy && (machine = machines_pop(scenario, &members)) != NULL;) {
        healthy = member_is_healthy(machine, has_shrunk ? "too-few-nodes" : "", reason);
    }
    return healthy;
}

bool scenario_await_health(struct scenario *scenario, enum sim_check check, const char *after)
{
    struct sim_world *world = scenario->world;
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    while (scenario_wait(scenario, SCENARIO_STEP_US)) {
        char buffer[1024];
        struct nk_text reason;
        nk_text_init(&reason, buffer, sizeof buffer);
        if (scenario_is_healthy(scenario, &reason)) {
            return true;
        }
        if (world->now_us >= deadline_us) {
            sim_fail(world, check, "the cluster was not healthy %" PRIu64 " ms after %s: %s",
                     world->options.recovery_ms, after, buffer);
        }
    }
    return false;
}

/* ---- Phases ---- */

void scenario_start_members(struct scenario *scenario)
{
    machine_set stopped = machines_members_in(scenario, MACHINE_OFF);
    for (struct machine *machine; (machine = machines_pop(scenario, &stopped)) != NULL;) {
        machine_start(machine);
    }
}

/* Starts the initial nodes. In some seeds, faults and maintenance begin before the bootstrap has
 * finished. */
static void bootstrap_cluster(struct scenario *scenario)
{
    static const uint64_t sizes[] = {1, 3, 3, 3, 3, 4, 5, 5};
    struct sim_world *world = scenario->world;
    uint64_t size = sizes[nk_prng_below(scenario->prng, NK_COUNT_OF(sizes))];
    for (uint64_t i = 0; i < (world->options.nodes != 0 ? world->options.nodes : size); i++) {
        (void)machine_provision(scenario, SIM_NODE_MEMBER);
    }
    scenario_start_members(scenario);
    if (nk_prng_chance(scenario->prng, 200000)) {
        incidents_start_foreign_cluster(scenario);
    }
    if (world->profile.fault_free_bootstrap) {
        (void)scenario_await_health(scenario, SIM_CHECK_CLUSTER, "the first start");
    } else {
        faults_inject(scenario->faults);
    }
    sim_workload_open(world);
}

static void run_maintenance(struct scenario *scenario)
{
    struct sim_world *world = scenario->world;
    uint64_t end_us = world->now_us + world->options.run_ms * NK_US_PER_MS;
    uint64_t incident_us =
        world->now_us + nk_prng_below(scenario->prng, world->options.run_ms) * NK_US_PER_MS;
    uint64_t pause_ms_max = nk_prng_between(scenario->prng, 10, 1000);
    faults_resume(scenario->faults);
    while (!world->failed && world->now_us < end_us) {
        if (world->now_us >= incident_us) {
            incident_us = UINT64_MAX;
            incidents_run_random(scenario);
            faults_resume(scenario->faults);
        } else {
            operator_perform_action(scenario);
        }

        /* The remaining iterations imitate a script, which runs its next command before any failure
         * detector has reacted. */
        if (nk_prng_chance(scenario->prng, 700000)) {
            (void)scenario_wait_random(scenario, 1, pause_ms_max);
        }
    }
}

/* Lets the clients finish and read every key through every gateway. */
static void verify_data(struct scenario *scenario)
{
    struct sim_world *world = scenario->world;
    sim_workload_begin_verification(world);
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    while (!sim_workload_is_verified(world) && scenario_wait(scenario, SCENARIO_STEP_US)) {
        if (world->now_us >= deadline_us) {
            sim_fail(world, SIM_CHECK_AVAILABILITY, "a client was not served by a healthy cluster");
        }
    }
    if (!world->failed) {
        sim_workload_check(world);
    }
}

static void recover_cluster(struct scenario *scenario)
{
    struct sim_world *world = scenario->world;
    faults_suspend(scenario->faults);
    world->profile.frame_loss_chance = 0;
    world->profile.job_rejection_chance = 0;

    /* In some seeds, the cluster must recover from the contents of its disks alone. */
    if (nk_prng_chance(scenario->prng, 250000)) {
        machine_set running = machines_members_in(scenario, MACHINE_ON);
        for (struct machine *machine; (machine = machines_pop(scenario, &running)) != NULL;) {
            machine_power_off(machine);
        }
    }
    scenario_start_members(scenario);
    if (scenario_await_health(scenario, SIM_CHECK_REPAIR, "the faults stopped")) {
        verify_data(scenario);
    }
}

void scenario_init(struct scenario *scenario, uint64_t seed, const struct sim_options *options,
                   struct sim_coverage *coverage)
{
    struct sim_world *world = tier3_open(seed, options);
    *scenario =
        (struct scenario){.world = world, .prng = &world->prng_faults, .coverage = coverage};
    world->scenario = scenario;
    scenario->changes_placement = seed % 2 == 1;
    scenario->requested_factors = (uint32_t)1 << world->config.cluster.replication_factor;
    machines_open(scenario);
    scenario->oracle = oracle_open(scenario);
    scenario->faults = faults_open(scenario);
}

void scenario_deinit(struct scenario *scenario, struct sim_result *out_result)
{
    struct sim_world *world = scenario->world;
    if (world->failed) {
        sim_world_trace_replicas(world);
    }
    call_close(&scenario->removal);
    call_close(&scenario->placement_call);
    sim_world_close(&world, out_result);
    faults_close(&scenario->faults);
    oracle_close(&scenario->oracle);
    machines_close(scenario);
}

void scenario_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result)
{
    struct scenario scenario;
    scenario_init(&scenario, seed, options, coverage);
    bootstrap_cluster(&scenario);
    run_maintenance(&scenario);
    if (!scenario.world->failed) {
        recover_cluster(&scenario);
    }
    scenario_deinit(&scenario, out_result);
}
