/* The phases of a disaster: placement changes, the loss, the recovery and the repair. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "tests/sim/cluster/disaster/disaster.h"
#include "tests/sim/cluster/operator/faults.h"

static const char *const event_names[DISASTER_EVENT_COUNT] = {
    [DISASTER_STALE_SURVIVOR] = "survivor isolated before the loss",
    [DISASTER_SECOND_LOSS] = "second disaster",
    [DISASTER_EARLY_REPLACEMENT] = "lost nodes replaced before the recovery",
    [DISASTER_CRASH] = "survivor crashed during the recovery",
    [DISASTER_RETURN_BEFORE_BAN] = "lost node returned before the ban",
    [DISASTER_RETURN_AFTER_BAN] = "lost node returned after the ban",
    [DISASTER_SHARD_KEPT] = "shard left unchanged by a recovery",
    [DISASTER_SHARD_PROMOTED] = "shard restarted from a survivor",
    [DISASTER_SHARD_RECREATED] = "shard re-created",
    [DISASTER_WRITE_KEPT] = "acknowledged write verified",
    [DISASTER_WRITE_LOST] = "acknowledged write lost with its replicas",
};

const char *disaster_event_name(size_t event)
{
    return event_names[event];
}

void disaster_count(struct disaster *disaster, enum disaster_event event)
{
    disaster->coverage->counts[event]++;
    sim_trace(disaster->scenario.world, "disaster", event_names[event], 0);
}

/* ---- Lost machines ---- */

static bool is_banned(const struct machine *machine)
{
    return nk_cluster_registry_is_banned(oracle_registry(machine->scenario->oracle),
                                         machine->store);
}

static bool has_banned_stores(const struct disaster *disaster)
{
    return oracle_registry(disaster->scenario.oracle)->recovery_term > disaster->previous_term;
}

/* Returns whether Recover would reject the running machine instead of using it as a survivor. This
 * requires that the operator names the node, and that the name does not also match a store that an
 * earlier recovery has banned. */
static bool is_recognized_as_lost(const struct disaster *disaster, const struct machine *machine)
{
    const struct nk_cluster_registry *registry = oracle_registry(disaster->scenario.oracle);
    bool recognized = (disaster->established & machine_bit(machine)) != 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        recognized &= !registry->stores[i].banned ||
                      strcmp(registry->stores[i].node_id, machine->node->node_id) != 0;
    }
    return recognized || is_banned(machine);
}

static void start_lost_machine(struct disaster *disaster, struct machine *machine)
{
    disaster_count(disaster,
                   is_banned(machine) ? DISASTER_RETURN_AFTER_BAN : DISASTER_RETURN_BEFORE_BAN);
    machine_start(machine);
}

/* Applies `action` to every lost machine. */
static void for_each_lost(struct scenario *scenario, void (*action)(struct machine *machine))
{
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(scenario, &lost)) != NULL;) {
        action(machine);
    }
}

/* Sometimes starts an empty node with the ID of the lost machine, at another address. */
static void replace_lost_machine(struct machine *lost)
{
    struct scenario *scenario = lost->scenario;
    if (machines_of_kind(scenario, SIM_NODE_SPARE) != 0 && nk_prng_chance(scenario->prng, 600000)) {
        struct machine *replacement = machine_provision(scenario, SIM_NODE_MEMBER);
        memcpy(replacement->node->node_id, lost->node->node_id, sizeof lost->node->node_id);
        machine_start(replacement);
    }
}

/* Faults are more frequent between the ban and the end of the recovery, because that period is
 * short. */
static void inject_recovery_faults(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    uint32_t factor = has_banned_stores(disaster) ? 10 : 1;
    if (nk_prng_chance(scenario->prng, factor * disaster->crash_chance)) {
        disaster_count(disaster, DISASTER_CRASH);
        faults_crash(scenario->faults, machines_draw(scenario, disaster->survivors));
    }
    if (disaster->partitioned && has_banned_stores(disaster) &&
        nk_prng_chance(scenario->prng, 50000)) {
        disaster->partitioned = false;
        faults_suspend(scenario->faults);
    }
    uint32_t return_chance =
        disaster->partitioned ? 100000 : factor * factor * disaster->return_chance;
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(scenario, &lost)) != NULL;) {
        if (machine->state != MACHINE_OFF) {
            if (!disaster->partitioned && nk_prng_chance(scenario->prng, 10000)) {
                machine_power_off(machine);
            }
        } else if (nk_prng_chance(scenario->prng, return_chance) &&
                   is_recognized_as_lost(disaster, machine)) {
            start_lost_machine(disaster, machine);
        }
    }
}

/* As in norikv-server, the fatal error of one process stops the whole node. */
static void power_off_if_rejected(struct machine *machine)
{
    if (machine->state == MACHINE_REJECTED) {
        machine_power_off(machine);
    }
}

void disaster_step(struct disaster *disaster)
{
    for_each_lost(&disaster->scenario, power_off_if_rejected);
    operator_wipe_rejected(&disaster->scenario);
    shard_writers_step(disaster);
    if (disaster->phase == DISASTER_FAULTY_RECOVERY) {
        inject_recovery_faults(disaster);
    } else if (disaster->phase == DISASTER_NORMAL) {
        operator_step(&disaster->scenario);
    }
}

/* ---- Admin.Recover ---- */

static struct call *call_recover(struct disaster *disaster, bool confirm)
{
    struct scenario *scenario = &disaster->scenario;
    char placeholders[SIM_NODES_MAX][NK_NODE_ID_BYTES_MAX + 1];
    char *names[2 * SIM_NODES_MAX];
    Norikv__V1__RecoverRequest request = NORIKV__V1__RECOVER_REQUEST__INIT;
    request.confirm = confirm;
    request.lost_nodes = names;
    if ((disaster->named_nodes | disaster->named_stores) == 0) {
        disaster->named_nodes = machines_of_kind(scenario, SIM_NODE_LOST);
    }
    for (size_t i = 0; i < SIM_NODES_MAX; i++) {
        if ((disaster->named_nodes >> i & 1) != 0) {
            names[request.n_lost_nodes++] = scenario->machines[i].node->node_id;
        }
        if ((disaster->named_stores >> i & 1) != 0) {
            nk_store_placeholder_name(scenario->machines[i].store, placeholders[i]);
            names[request.n_lost_nodes++] = placeholders[i];
        }
    }
    return call_submit(machines_draw_running(scenario), GATEWAY_OP_RECOVER, &request.base);
}

static bool starts_with_name(struct nk_bytes text, const char *name)
{
    size_t size = strlen(name);
    return text.size > size && memcmp(text.data, name, size) == 0 && text.data[size] == ' ';
}

/* The survivors may not know a node that has just joined, or may know only its store ID. As in the
 * manual, the operator adds or removes the name with which the error message begins. */
static void correct_names(struct disaster *disaster, struct nk_bytes error)
{
    machine_set lost = machines_of_kind(&disaster->scenario, SIM_NODE_LOST);
    if (disaster->phase == DISASTER_FAULTY_RECOVERY) {
        lost &= ~disaster->established;
    }
    for (struct machine *machine; (machine = machines_pop(&disaster->scenario, &lost)) != NULL;) {
        char placeholder[NK_NODE_ID_BYTES_MAX + 1];
        nk_store_placeholder_name(machine->store, placeholder);
        if (starts_with_name(error, machine->node->node_id)) {
            disaster->named_nodes ^= machine_bit(machine);
        } else if (starts_with_name(error, placeholder)) {
            disaster->named_stores ^= machine_bit(machine);
        }
    }
}

/* Calls Recover once. Returns the response, which the caller must free, or NULL if the call has
 * failed. */
static Norikv__V1__RecoverResponse *await_recover(struct disaster *disaster, bool confirm)
{
    struct call *call = call_recover(disaster, confirm);
    while (call_result(call) == CALL_PENDING &&
           scenario_wait(&disaster->scenario, SCENARIO_STEP_US)) {
    }
    struct nk_bytes bytes = call_response(call);
    Norikv__V1__RecoverResponse *response = NULL;
    if (call_result(call) == CALL_SUCCEEDED) {
        response = norikv__v1__recover_response__unpack(NULL, bytes.size, bytes.data);
        NK_ASSERT(response != NULL);
        sim_trace(disaster->scenario.world, "recover", "unavailable shards",
                  response->n_unavailable);
    } else {
        correct_names(disaster, bytes);
    }
    call_close(&call);
    return response;
}

/* Reviews the plan, as the manual requires. Returns whether it lists all survivors. The review is
 * omitted if Recover is certain to know them all, which is the case for established members. */
static bool plan_lists_all_survivors(struct disaster *disaster)
{
    machine_set newcomers = disaster->survivors & disaster->joined & ~disaster->established;
    if (newcomers == 0 || has_banned_stores(disaster)) {
        return true;
    }
    Norikv__V1__RecoverResponse *plan = await_recover(disaster, false);
    if (plan == NULL) {
        return false;
    }
    bool all_listed = true;
    for (struct machine *machine;
         (machine = machines_pop(&disaster->scenario, &newcomers)) != NULL;) {
        bool listed = false;
        for (size_t i = 0; i < plan->n_surviving_nodes; i++) {
            listed |= strcmp(plan->surviving_nodes[i], machine->node->node_id) == 0;
        }
        all_listed &= listed;
    }
    norikv__v1__recover_response__free_unpacked(plan, NULL);
    return all_listed;
}

/* Confirms the plan if it is acceptable. Returns whether the recovery is complete. */
static bool run_recovery_round(struct disaster *disaster)
{
    Norikv__V1__RecoverResponse *response =
        plan_lists_all_survivors(disaster) ? await_recover(disaster, true) : NULL;
    if (response == NULL) {
        return false;
    }
    bool complete = response->n_unavailable == 0 && has_banned_stores(disaster);
    if (complete) {
        restarts_check_response(disaster, response);
        for (size_t i = 0; i < response->n_closed_shards; i++) {
            disaster->shards[response->closed_shards[i]->shard].closed = true;
        }
    }
    norikv__v1__recover_response__free_unpacked(response, NULL);
    return complete;
}

/* Returns true if the recovery completes or proves unnecessary within `timeout_ms`. */
static bool recover_within(struct disaster *disaster, uint64_t timeout_ms)
{
    struct scenario *scenario = &disaster->scenario;
    uint64_t deadline_us = scenario->world->now_us + timeout_ms * NK_US_PER_MS;
    while (scenario->world->now_us < deadline_us && scenario_wait_random(scenario, 1, 300)) {
        if (run_recovery_round(disaster) ||
            (disaster->phase == DISASTER_FINAL_RECOVERY && !has_banned_stores(disaster) &&
             restarts_all_shards_available(disaster))) {
            return true;
        }
    }
    return false;
}

/* ---- Phases ---- */

/* Starts placement changes and elections, which the loss interrupts. */
static void change_cluster(struct scenario *scenario)
{
    for (uint64_t count = nk_prng_between(scenario->prng, 1, 8); count > 0; count--) {
        struct machine *via = machines_draw_running(scenario);
        uint64_t kind = nk_prng_below(scenario->prng, 8);
        size_t members = machine_set_size(machines_of_kind(scenario, SIM_NODE_MEMBER));
        if (kind == 0) {
            placement_request_factor(via);
        } else if (kind == 1 && members < SCENARIO_MEMBERS_MAX) {
            machine_start(machine_provision(scenario, SIM_NODE_MEMBER));
        } else if (kind == 2) {
            faults_inject(scenario->faults);
        } else if (kind == 3) {
            for (size_t i = 0; i < 40 && scenario_wait(scenario, 3 * SCENARIO_STEP_US); i++) {
                sim_transfer_leader(via->node);
            }
        } else {
            sim_move_replica(via->node);
        }
        (void)scenario_wait_random(scenario, 1, nk_prng_chance(scenario->prng, 500000) ? 50 : 1500);
    }
}

/* Loses a random set of members. At least one established member survives. */
static void lose_nodes(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    disaster->established = machines_of_kind(scenario, SIM_NODE_MEMBER);
    struct machine *survivor = machines_draw(scenario, disaster->established);
    if (nk_prng_chance(scenario->prng, 500000)) {
        disaster_count(disaster, DISASTER_STALE_SURVIVOR);
        faults_isolate(scenario->faults, machine_bit(survivor));
    }
    change_cluster(scenario);
    machine_set others = machines_of_kind(scenario, SIM_NODE_MEMBER) & ~machine_bit(survivor);
    for (struct machine *machine; (machine = machines_pop(scenario, &others)) != NULL;) {
        if (nk_prng_chance(scenario->prng, 650000)) {
            sim_trace(scenario->world, "lost", machine->node->node_id, machine->store);
            machine_power_off(machine);
            machine->node->kind = SIM_NODE_LOST;
            oracle_record_detached(scenario->oracle, machine->store);
        }
    }
    faults_suspend(scenario->faults);
    disaster->survivors = machines_of_kind(scenario, SIM_NODE_MEMBER);
    disaster->named_nodes = machines_of_kind(scenario, SIM_NODE_LOST);
    disaster->named_stores = 0;
}

static void recover_shards(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    const struct sim_options *options = &scenario->world->options;
    disaster->crash_chance = (uint32_t)nk_prng_below(scenario->prng, 2000);
    disaster->return_chance = (uint32_t)nk_prng_below(scenario->prng, 1000);
    disaster->partitioned = nk_prng_chance(scenario->prng, 400000);
    if (disaster->partitioned) {
        faults_isolate(scenario->faults, machines_of_kind(scenario, SIM_NODE_LOST));
    }
    disaster->phase = DISASTER_FAULTY_RECOVERY;
    bool complete = recover_within(
        disaster, nk_prng_between(scenario->prng, options->run_ms / 3, options->run_ms));
    if (complete) {
        /* The faults continue while the restarted groups add replicas. */
        (void)scenario_wait_random(scenario, 1, 1000);
    }
    disaster->phase = DISASTER_FINAL_RECOVERY;
    faults_suspend(scenario->faults);
    for_each_lost(scenario, machine_power_off);
    if (!complete && !recover_within(disaster, 2 * options->recovery_ms)) {
        sim_fail(scenario->world, SIM_CHECK_RECOVERY, "the recovery did not finish without faults");
    }
    disaster->phase = DISASTER_NORMAL;
}

/* Accepts the shards that the recovery has closed, because the scenario has no backups. */
static void accept_closed_shards(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    struct sim_world *world = scenario->world;
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    for (uint32_t id = 0; id < disaster->total_shards; id++) {
        while (disaster->shards[id].closed && scenario_wait(scenario, SCENARIO_STEP_US)) {
            Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
            request.shard = id;
            struct call *call = call_submit(machines_draw_running(scenario),
                                            GATEWAY_OP_ACCEPT_SHARD, &request.base);
            while (call_result(call) == CALL_PENDING && scenario_wait(scenario, SCENARIO_STEP_US)) {
            }
            disaster->shards[id].closed = call_result(call) != CALL_SUCCEEDED;
            call_close(&call);
            if (disaster->shards[id].closed && world->now_us >= deadline_us) {
                sim_fail(world, SIM_CHECK_RECOVERY, "shard %u cannot be accepted", id);
            }
        }
    }
}

/* Starts all banned stores at once, so that they may form a quorum, and waits until they exit. */
static void check_banned_stores_exit(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    struct sim_world *world = scenario->world;
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    machine_set remaining = lost;
    for (struct machine *machine; (machine = machines_pop(scenario, &remaining)) != NULL;) {
        if (is_banned(machine)) {
            start_lost_machine(disaster, machine);
        }
    }
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    for (struct machine *machine; (machine = machines_pop(scenario, &lost)) != NULL;) {
        while (machine->state == MACHINE_ON && scenario_wait(scenario, SCENARIO_STEP_US)) {
            if (world->now_us >= deadline_us) {
                sim_fail(world, SIM_CHECK_BAN, "the banned store of %s did not exit",
                         machine->node->node_id);
            }
        }
    }
}

/* Runs one disaster, which begins and ends with a healthy cluster. */
static void run_disaster(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    disaster->previous_term = oracle_registry(scenario->oracle)->recovery_term;
    for (uint32_t id = 0; id <= disaster->total_shards; id++) {
        disaster->shards[id].restart = (struct shard_restart){0};
    }
    lose_nodes(disaster);

    /* Recover would also ban an unreachable replacement, because its node is named as lost. Early
     * replacements are therefore not combined with partitions. */
    bool replace_early = nk_prng_chance(scenario->prng, 300000);
    if (replace_early) {
        disaster_count(disaster, DISASTER_EARLY_REPLACEMENT);
        for_each_lost(scenario, replace_lost_machine);
    } else {
        faults_resume(scenario->faults);
    }
    recover_shards(disaster);
    if (!replace_early) {
        for_each_lost(scenario, replace_lost_machine);
    }
    (void)scenario_wait_random(scenario, 1, 2000);
    check_banned_stores_exit(disaster);
    if (scenario->world->failed) {
        return;
    }
    for_each_lost(scenario, machine_retire);
    while (machine_set_size(machines_of_kind(scenario, SIM_NODE_MEMBER)) < SCENARIO_MEMBERS_MIN) {
        machine_start(machine_provision(scenario, SIM_NODE_MEMBER));
    }
    accept_closed_shards(disaster);
    if (scenario_await_health(scenario, SIM_CHECK_REPAIR, "the recovery")) {
        shard_writers_verify(disaster);
    }
}

void disaster_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result)
{
    struct disaster disaster = {.coverage = coverage};
    struct scenario *scenario = &disaster.scenario;
    struct sim_coverage operator_coverage = {0};
    scenario_init(scenario, seed, options, &operator_coverage);
    scenario->disaster = &disaster;
    disaster.total_shards = scenario->world->config.cluster.total_shards;
    disaster.shards = nk_alloc_zero(disaster.total_shards + 1, sizeof *disaster.shards);
    shard_writers_open(&disaster);
    uint64_t nodes = options->nodes != 0 ? options->nodes : nk_prng_between(scenario->prng, 3, 5);
    for (uint64_t i = 0; i < nodes; i++) {
        (void)machine_provision(scenario, SIM_NODE_MEMBER);
    }
    scenario_start_members(scenario);
    if (scenario_await_health(scenario, SIM_CHECK_CLUSTER, "the first start")) {
        run_disaster(&disaster);
    }
    if (!scenario->world->failed && nk_prng_chance(scenario->prng, 300000)) {
        disaster_count(&disaster, DISASTER_SECOND_LOSS);
        run_disaster(&disaster);
    }
    shard_writers_close(&disaster);
    scenario_deinit(scenario, out_result);
    nk_free(disaster.shards);
}
