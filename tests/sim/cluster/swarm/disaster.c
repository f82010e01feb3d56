/* The phases of a disaster: the loss, the recovery and the replacement of the lost nodes. The
 * shards that await a restore afterward are left to advice.c.
 *
 * The operator's requests depend only on the responses of Recover, and on what the operator knows
 * about the machines: which of them are lost, and the store IDs in their logs. The registry and the
 * replicas only determine the faults, the checks and the end of a phase. */

#include <inttypes.h>

#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* A shard that is available this long after the loss does not depend on a lost node. */
#define SETTLE_US     (2 * NK_US_PER_SEC)

/* A run has at most this many disasters, because they take most of its time. */
#define DISASTERS_MAX 2

/* Gossip detects a failure within this time, and delivers a report of a leader to every member,
 * even if some frames are lost. */
#define GOSSIP_MS     6000

/* ---- Lost machines ---- */

static bool is_banned(const struct machine *machine)
{
    return nk_cluster_registry_is_banned(oracle_registry(machine->scenario->oracle),
                                         machine->store);
}

static bool has_banned_stores(const struct swarm *swarm)
{
    return oracle_registry(swarm->scenario.oracle)->recovery_term > swarm->disaster.previous_term;
}

/* Returns whether Recover would reject the running machine instead of using it as a survivor. This
 * requires that the operator names the node, and that the name does not also match a store that an
 * earlier recovery has banned. */
static bool is_recognized_as_lost(const struct swarm *swarm, const struct machine *machine)
{
    const struct nk_cluster_registry *registry = oracle_registry(swarm->scenario.oracle);
    bool recognized = (swarm->established & machine_bit(machine)) != 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        recognized &= !registry->stores[i].banned ||
                      strcmp(registry->stores[i].node_id, machine->node->node_id) != 0;
    }
    return recognized || is_banned(machine);
}

static void start_lost_machine(struct swarm *swarm, struct machine *machine)
{
    swarm_count(swarm, is_banned(machine) ? EVENT_RETURN_AFTER_BAN : EVENT_RETURN_BEFORE_BAN);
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
    if ((scenario->swarm->established & machine_bit(lost)) != 0 &&
        machines_of_kind(scenario, SIM_NODE_SPARE) != 0 && nk_prng_chance(scenario->prng, 750000)) {
        struct machine *replacement = machine_provision(scenario, SIM_NODE_MEMBER);
        memcpy(replacement->node->node_id, lost->node->node_id, sizeof lost->node->node_id);
        machine_start(replacement);
    }
}

/* Faults are more frequent between the ban and the end of the recovery, because that period is
 * short. */
static void inject_recovery_faults(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    uint32_t factor = has_banned_stores(swarm) ? 10 : 1;
    if (nk_prng_chance(scenario->prng, factor * swarm->disaster.crash_chance)) {
        swarm_count(swarm, EVENT_RECOVERY_CRASH);
        actions_crash(swarm);
    }
    if (swarm->disaster.partitioned && has_banned_stores(swarm) &&
        nk_prng_chance(scenario->prng, 50000)) {
        swarm->disaster.partitioned = false;
        faults_suspend(scenario->faults);
    }
    uint32_t return_chance =
        swarm->disaster.partitioned ? 100000 : factor * factor * swarm->disaster.return_chance;
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(scenario, &lost)) != NULL;) {
        if (machine->state != MACHINE_OFF) {
            if (!swarm->disaster.partitioned && nk_prng_chance(scenario->prng, 10000)) {
                machine_power_off(machine);
            }
        } else if (nk_prng_chance(scenario->prng, return_chance) &&
                   is_recognized_as_lost(swarm, machine)) {
            start_lost_machine(swarm, machine);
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

static void mark_as_lost(struct machine *machine)
{
    sim_trace(machine->scenario->world, "lost", machine->node->node_id, machine->store);
    machine_power_off(machine);
    machine->node->kind = SIM_NODE_LOST;
    oracle_record_detached(machine->scenario->oracle, machine->store);
}

/* A decommissioned machine counts as lost until the cluster is healthy, because a recovery may
 * return to a registry that still lists its store. */
static void power_off_decommissioned(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    const struct nk_cluster_registry *registry = oracle_registry(scenario->oracle);
    machine_set stopped = swarm->leaving & (machines_members_in(scenario, MACHINE_REJECTED) |
                                            machines_members_in(scenario, MACHINE_OFF));
    swarm->established &= ~machines_members_in(scenario, MACHINE_REJECTED);
    for (struct machine *machine; (machine = machines_pop(scenario, &stopped)) != NULL;) {
        if (nk_cluster_registry_state(registry, machine->store) == NK_STORE_REMOVED) {
            swarm_count(swarm, EVENT_DECOMMISSIONED);
            swarm->established &= ~machine_bit(machine);
            mark_as_lost(machine);
        }
    }
}

void disaster_step(struct swarm *swarm)
{
    for_each_lost(&swarm->scenario, power_off_if_rejected);
    power_off_decommissioned(swarm);
    operator_wipe_rejected(&swarm->scenario);
    if (swarm->disaster.phase == DISASTER_FAULTY_RECOVERY) {
        inject_recovery_faults(swarm);
    }
}

/* ---- Admin.Recover ---- */

/* `plan_id` is NULL for a preview, and "" for a confirmation that is not bound to a plan. */
static struct call *call_recover(struct swarm *swarm, struct machine *via, const char *plan_id)
{
    struct scenario *scenario = &swarm->scenario;
    char placeholders[SIM_NODES_MAX][NK_NODE_ID_BYTES_MAX + 1];
    char *names[2 * SIM_NODES_MAX + 1];
    Norikv__V1__RecoverRequest request = NORIKV__V1__RECOVER_REQUEST__INIT;
    request.confirm = plan_id != NULL;
    request.plan_id = plan_id != NULL ? (char *)plan_id : request.plan_id;
    request.discard_corrupt = swarm->disaster.discard_corrupt;
    request.lost_nodes = names;
    if ((swarm->disaster.named_nodes | swarm->disaster.named_stores) == 0) {
        swarm->disaster.named_nodes =
            machines_of_kind(scenario, SIM_NODE_LOST) | swarm->disaster.reset;
    }
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        if ((swarm->disaster.named_nodes >> i & 1) != 0) {
            names[request.n_lost_nodes++] = scenario->machines[i].node->node_id;
        }
        if ((swarm->disaster.named_stores >> i & 1) != 0) {
            nk_store_placeholder_name(scenario->machines[i].store, placeholders[i]);
            names[request.n_lost_nodes++] = placeholders[i];
        }
    }
    if (swarm->disaster.retired_name[0] != '\0') {
        names[request.n_lost_nodes++] = swarm->disaster.retired_name;
    }
    return call_submit(via, GATEWAY_OP_RECOVER, &request.base);
}

static bool starts_with_name(struct nk_bytes text, const char *name)
{
    size_t size = strlen(name);
    return text.size > size && memcmp(text.data, name, size) == 0 && text.data[size] == ' ';
}

/* Names a node that the error reports as down, if no machine has that ID any longer. */
static void name_retired_node(struct swarm *swarm, struct nk_bytes error)
{
    static const char phrase[] = " is down but is not listed";
    const uint8_t *end =
        error.size > 0 ? memmem(error.data, error.size, phrase, sizeof phrase - 1) : NULL;
    machine_set existing = swarm_members(swarm) | machines_of_kind(&swarm->scenario, SIM_NODE_LOST);
    bool retired = end != NULL;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &existing)) != NULL;) {
        char placeholder[NK_NODE_ID_BYTES_MAX + 1];
        nk_store_placeholder_name(machine->store, placeholder);
        retired &= !starts_with_name(error, machine->node->node_id) &&
                   !starts_with_name(error, placeholder);
    }
    if (retired) {
        (void)snprintf(swarm->disaster.retired_name, sizeof swarm->disaster.retired_name, "%.*s",
                       (int)(end - error.data), (const char *)error.data);
    }
}

/* The survivors may not know a node that has just joined, or may know only its store ID. As in the
 * manual, the operator adds or removes the name with which the error message begins. */
static void correct_names(struct swarm *swarm, struct nk_bytes error)
{
    machine_set lost = machines_of_kind(&swarm->scenario, SIM_NODE_LOST);
    if (swarm->disaster.phase == DISASTER_FAULTY_RECOVERY) {
        lost &= ~swarm->established;
    }
    lost |= swarm->disaster.reset;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &lost)) != NULL;) {
        char placeholder[NK_NODE_ID_BYTES_MAX + 1];
        nk_store_placeholder_name(machine->store, placeholder);
        if (starts_with_name(error, machine->node->node_id)) {
            swarm->disaster.named_nodes ^= machine_bit(machine);
        } else if (starts_with_name(error, placeholder)) {
            swarm->disaster.named_stores ^= machine_bit(machine);
        }
    }
}

static enum operation_phase current_phase(const struct swarm *swarm)
{
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        if (swarm->shards[id].restart.term > swarm->disaster.previous_term) {
            return PHASE_RECOVERY_RESTARTED;
        }
    }
    return has_banned_stores(swarm)                  ? PHASE_RECOVERY_BANNED
           : replicas_unavailable_shards(swarm) == 0 ? PHASE_NONE
                                                     : PHASE_RECOVERY_PLANNING;
}

/* Loses another survivor. Returns false if there is no such machine to spare. */
static bool lose_survivor(struct swarm *swarm)
{
    struct disaster *disaster = &swarm->disaster;
    struct machine *victim =
        machines_draw(&swarm->scenario, swarm_members(swarm) & ~machine_bit(disaster->survivor));
    if (victim != NULL) {
        mark_as_lost(victim);
        swarm->established &= ~machine_bit(victim);
        disaster->named_nodes |= machine_bit(victim);
        disaster->loss_us = swarm->scenario.world->now_us;
    }
    return victim != NULL;
}

/* Performs the planned interruption while a call is in progress. Returns whether the operator
 * abandons the call. */
static bool interrupt_recovery(struct swarm *swarm)
{
    struct trap trap = swarm->trap;
    if (trap.phase == PHASE_NONE || trap.phase != current_phase(swarm) ||
        (trap.phase == PHASE_RECOVERY_PLANNING && !swarm_chance(swarm, trap.chance))) {
        return false;
    }
    swarm->trap = (struct trap){0};
    if (trap.interruption == INTERRUPTION_CRASH) {
        actions_crash(swarm);
    }
    if (trap.interruption != INTERRUPTION_DELETE_INPUT || lose_survivor(swarm)) {
        interruptions_record(swarm, trap);
    }
    return trap.interruption == INTERRUPTION_CANCEL;
}

/* Calls Recover once. Returns the response, or NULL if the call has failed. */
static const Norikv__V1__RecoverResponse *await_recover(struct swarm *swarm, const char *plan_id)
{
    struct call *call = call_recover(swarm, machines_draw_running(&swarm->scenario), plan_id);
    while (call_result(call) == CALL_PENDING && !interrupt_recovery(swarm) &&
           scenario_wait(&swarm->scenario, SCENARIO_STEP_US)) {
    }
    const Norikv__V1__RecoverResponse *response =
        call_unpack(call, &norikv__v1__recover_response__descriptor, &swarm->responses);
    if (response != NULL) {
        sim_trace(swarm->scenario.world, "recover", "unavailable shards", response->n_unavailable);
        swarm->disaster.suspends_deletion |= response->suspends_deletion;
    } else {
        correct_names(swarm, call_response(call));
        name_retired_node(swarm, call_response(call));
        resets_follow_error(swarm, call_response(call));
    }
    call_close(&call);
    return response;
}

static bool lists_as_survivor(const Norikv__V1__RecoverResponse *plan,
                              const struct machine *machine)
{
    bool listed = false;
    for (size_t i = 0; i < plan->n_surviving_nodes; i++) {
        listed |= strcmp(plan->surviving_nodes[i], machine->node->node_id) == 0;
    }
    return listed;
}

static bool lists_as_lost(const Norikv__V1__RecoverResponse *plan, const struct machine *machine)
{
    char store_id[17];
    (void)snprintf(store_id, sizeof store_id, "%016" PRIx64, machine->store);
    bool listed = false;
    for (size_t i = 0; i < plan->n_lost_stores; i++) {
        listed |= strcmp(plan->lost_stores[i]->store_id, store_id) == 0;
    }
    return listed;
}

/* Reviews a plan, as the manual requires. It must list every member that has logged its join as a
 * survivor, and must not list the store of any member as lost. */
static bool is_acceptable(struct swarm *swarm, const Norikv__V1__RecoverResponse *plan)
{
    bool acceptable = true;
    machine_set members = swarm_members(swarm);
    for (struct machine *member; (member = machines_pop(&swarm->scenario, &members)) != NULL;) {
        bool has_joined = (swarm->joined & machine_bit(member)) != 0;
        acceptable &= !lists_as_lost(plan, member) &&
                      (plan->banned || !has_joined || lists_as_survivor(plan, member));
    }
    return acceptable;
}

/* Adds --discard-corrupt if the response recommends it. Returns whether the option is new. */
static bool add_discard_option(struct disaster *disaster, const Norikv__V1__RecoverResponse *plan)
{
    bool had_option = disaster->discard_corrupt;
    for (size_t i = 0; i < plan->n_unavailable; i++) {
        disaster->discard_corrupt |=
            plan->unavailable[i]->action == NORIKV__V1__UNAVAILABLE_SHARD__ACTION__SKIP_CORRUPT;
    }
    return disaster->discard_corrupt != had_option;
}

/* Reviews a plan unless the operator has one, and runs the command that the plan prints. After a
 * failure, the operator either repeats that command or reviews a new plan. Returns the last
 * response, or NULL. */
static const Norikv__V1__RecoverResponse *review_and_confirm(struct swarm *swarm)
{
    struct disaster *disaster = &swarm->disaster;
    if (!disaster->reviewed) {
        const Norikv__V1__RecoverResponse *plan = await_recover(swarm, NULL);
        if (plan == NULL || !is_acceptable(swarm, plan) || add_discard_option(disaster, plan) ||
            !resets_review_plan(swarm, plan)) {
            return NULL;
        }
        if (plan->plan_id[0] != '\0') {
            (void)snprintf(disaster->plan_id, sizeof disaster->plan_id, "%s", plan->plan_id);
        } else if (!plan->banned) {
            /* No shard is known to have lost its quorum, so the plan prints no command. */
            return plan;
        }
    }
    const Norikv__V1__RecoverResponse *response = await_recover(swarm, disaster->plan_id);
    disaster->reviewed =
        response != NULL ? !add_discard_option(disaster, response) : swarm_chance(swarm, 50);
    return response;
}

/* Returns whether the recovery is complete or unnecessary. */
static bool run_recovery_round(struct swarm *swarm)
{
    const Norikv__V1__RecoverResponse *response = review_and_confirm(swarm);
    if (swarm->scenario.world->now_us < swarm->disaster.loss_us + SETTLE_US) {
        return false;
    }
    if (!has_banned_stores(swarm)) {
        return replicas_unavailable_shards(swarm) == 0;
    }
    if (response == NULL || response->n_unavailable > 0) {
        return false;
    }
    replicas_check_recovery(swarm, response);
    advice_note_remedies(swarm, response);
    return true;
}

/* Returns true if the recovery completes or proves unnecessary within `timeout_ms`. */
static bool recover_within(struct swarm *swarm, uint64_t timeout_ms)
{
    struct scenario *scenario = &swarm->scenario;
    uint64_t deadline_us = scenario->world->now_us + timeout_ms * NK_US_PER_MS;
    while (scenario->world->now_us < deadline_us && scenario_wait_random(scenario, 1, 300)) {
        if (run_recovery_round(swarm)) {
            return true;
        }

        if (swarm->disaster.phase == DISASTER_FINAL_RECOVERY) {
            (void)advice_unblock_snapshots(swarm);
        }
    }
    return false;
}

void disaster_finish_recovery(struct swarm *swarm)
{
    struct sim_world *world = swarm->scenario.world;
    swarm->disaster.phase = DISASTER_FINAL_RECOVERY;
    swarm->disaster.reviewed = false;
    if (!recover_within(swarm, 2 * world->options.recovery_ms)) {
        sim_fail(world, SIM_CHECK_RECOVERY, "the recovery did not finish without faults");
    }
    swarm->disaster.phase = DISASTER_NONE;
}

/* ---- Phases ---- */

static void recover_shards(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct disaster *disaster = &swarm->disaster;
    uint64_t run_ms = scenario->world->options.run_ms;
    disaster->crash_chance =
        swarm_has(swarm, FEATURE_CRASHES) ? (uint32_t)nk_prng_below(scenario->prng, 2000) : 0;
    disaster->return_chance = (uint32_t)nk_prng_below(scenario->prng, 1000);
    disaster->partitioned = swarm_chance(swarm, 40);
    if (disaster->partitioned) {
        faults_isolate(scenario->faults, machines_of_kind(scenario, SIM_NODE_LOST));
    }
    disaster->phase = DISASTER_FAULTY_RECOVERY;
    interruptions_plan(swarm, PHASE_RECOVERY_PLANNING, PHASE_RECOVERY_RESTARTED);
    bool complete = recover_within(swarm, nk_prng_between(scenario->prng, run_ms / 3, run_ms));
    swarm->trap = (struct trap){0};
    if (complete && has_banned_stores(swarm)) {
        /* The faults continue while the restarted groups add replicas. */
        (void)scenario_wait_random(scenario, 1, 1000);
    }

    /* A call that has timed out may still restart shards. */
    disaster->phase = DISASTER_FINAL_RECOVERY;
    faults_suspend(scenario->faults);
    for_each_lost(scenario, machine_power_off);
    if (!complete || replicas_unavailable_shards(swarm) != 0) {
        advice_await_recovery(swarm);
        disaster_finish_recovery(swarm);
    }
    disaster->phase = DISASTER_NONE;
}

/* The output of the recovery recommends this command. If it is omitted, advice.c runs it later. */
static void resume_deletion(struct swarm *swarm)
{
    Norikv__V1__ResumeBackupDeletionRequest request =
        NORIKV__V1__RESUME_BACKUP_DELETION_REQUEST__INIT;
    if (swarm->disaster.suspends_deletion && swarm_chance(swarm, 80)) {
        (void)swarm_call(swarm, GATEWAY_OP_RESUME_BACKUP_DELETION, &request.base,
                         &norikv__v1__resume_backup_deletion_response__descriptor);
    }
}

/* Returns the members that have the node ID of a banned machine. */
static machine_set find_replacements(struct swarm *swarm)
{
    machine_set replacements = 0;
    machine_set lost = machines_of_kind(&swarm->scenario, SIM_NODE_LOST);
    for (struct machine *old; (old = machines_pop(&swarm->scenario, &lost)) != NULL;) {
        machine_set members = is_banned(old) ? swarm_members(swarm) : 0;
        for (struct machine *new; (new = machines_pop(&swarm->scenario, &members)) != NULL;) {
            replacements |=
                strcmp(new->node->node_id, old->node->node_id) == 0 ? machine_bit(new) : 0;
        }
    }
    return replacements;
}

static bool replacements_have_majority(struct swarm *swarm)
{
    machine_set replacements = find_replacements(swarm);
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        machine_set hosts = replicas_hosts(swarm, id);
        if (2 * machine_set_size(hosts & replacements) > machine_set_size(hosts)) {
            return true;
        }
    }
    return false;
}

/* Repeats the command of a finished recovery on a survivor that cannot reach the replacements, as a
 * script would. The command may or may not include the ID of its plan. */
static void repeat_recovery(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct disaster *disaster = &swarm->disaster;
    machine_set replacements = find_replacements(swarm);
    if (machine_set_size(replacements) < 2 || !swarm_chance(swarm, 70) ||
        !swarm_await(swarm, GOSSIP_MS, replacements_have_majority) ||
        !scenario_wait_random(scenario, 500, 1500)) {
        return;
    }
    swarm_count(swarm, EVENT_RECOVERY_REPEATED);
    faults_isolate(scenario->faults, replacements);
    bool omits_plan = !disaster->discard_corrupt && swarm_chance(swarm, 50);
    for (uint64_t until_us = scenario->world->now_us + 2 * GOSSIP_MS * NK_US_PER_MS;
         scenario->world->now_us < until_us && scenario_wait_random(scenario, 1, 300);) {
        struct call *call =
            call_recover(swarm, disaster->survivor, omits_plan ? "" : disaster->plan_id);
        while (call_result(call) == CALL_PENDING && scenario->world->now_us < until_us &&
               scenario_wait(scenario, SCENARIO_STEP_US)) {
        }
        call_close(&call);
    }
    faults_suspend(scenario->faults);
}

/* Starts all banned stores at once, so that they may form a quorum, and waits until they exit. */
static void check_banned_stores_exit(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct sim_world *world = scenario->world;
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    machine_set remaining = lost;
    for (struct machine *machine; (machine = machines_pop(scenario, &remaining)) != NULL;) {
        if (is_banned(machine)) {
            start_lost_machine(swarm, machine);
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

/* Waits for the datagrams that are in flight. A datagram from a lost machine can cause a node ID
 * conflict on a replacement that has not learned of the ban yet. That is accepted only until the
 * lost machine is retired. */
static void drain_datagrams(struct scenario *scenario)
{
    const struct sim_profile *profile = &scenario->world->profile;
    (void)scenario_wait(scenario, profile->frame_delay_us_max + profile->slow_frame_us_max);
}

static void retire_if_banned(struct machine *machine)
{
    if (is_banned(machine)) {
        machine_retire(machine);
    }
}

static void run_disaster(struct swarm *swarm, machine_set victims)
{
    struct scenario *scenario = &swarm->scenario;
    struct disaster *disaster = &swarm->disaster;
    if (disaster->count++ > 0) {
        swarm_count(swarm, EVENT_SECOND_DISASTER);
    }
    machine_set offline = machines_members_in(scenario, MACHINE_OFF) & ~victims;
    if (offline != 0 && !replicas_exist_on(swarm, machines_pop(scenario, &offline))) {
        swarm_count(swarm, EVENT_OBSOLETE_SURVIVOR);
    }
    disaster->previous_term = oracle_registry(scenario->oracle)->recovery_term;
    disaster->loss_us = scenario->world->now_us;
    for (struct machine *machine; (machine = machines_pop(scenario, &victims)) != NULL;) {
        mark_as_lost(machine);
    }
    faults_suspend(scenario->faults);

    /* The manual requires that all other nodes are running. */
    scenario_start_members(scenario);
    disaster->named_nodes = machines_of_kind(scenario, SIM_NODE_LOST) | disaster->reset;
    disaster->given_up = 0;
    disaster->named_stores = 0;
    disaster->retired_name[0] = '\0';
    disaster->discard_corrupt = false;
    disaster->plan_id[0] = '\0';
    disaster->reviewed = false;
    disaster->suspends_deletion = false;
    bool replace_early = swarm_chance(swarm, 30);
    if (replace_early) {
        swarm_count(swarm, EVENT_EARLY_REPLACEMENT);
        for_each_lost(scenario, replace_lost_machine);
    }
    if (swarm_has(swarm, FEATURE_PARTITIONS)) {
        faults_resume(scenario->faults);
    }
    recover_shards(swarm);
    disaster->witness.machine = NULL;
    resume_deletion(swarm);
    if (!replace_early) {
        for_each_lost(scenario, replace_lost_machine);
    }
    repeat_recovery(swarm);
    (void)scenario_wait_random(scenario, 1, 1000);
    check_banned_stores_exit(swarm);
    drain_datagrams(scenario);
    swarm->established &= swarm_members(swarm);
    swarm->leaving &= swarm_members(swarm);
    for_each_lost(scenario, retire_if_banned);
}

/* Chooses an established member outside `excluded` that will survive. Returns false if there is no
 * such member, or if the run must not have another disaster. */
static bool choose_survivor(struct swarm *swarm, machine_set excluded)
{
    swarm->disaster.survivor = machines_draw(
        &swarm->scenario, swarm->established & swarm_members(swarm) & ~swarm->leaving & ~excluded);
    return swarm->disaster.survivor != NULL && swarm->disaster.count < DISASTERS_MAX &&
           !swarm->scenario.world->failed;
}

bool disaster_lose_node(struct swarm *swarm, struct machine *victim)
{
    if (victim->node->kind != SIM_NODE_MEMBER || !choose_survivor(swarm, machine_bit(victim))) {
        return false;
    }
    run_disaster(swarm, machine_bit(victim));
    return true;
}

/* Returns a random subset, which contains each machine with the given probability in percent. */
static machine_set draw_machines(struct swarm *swarm, machine_set set, uint32_t percent)
{
    machine_set drawn = 0;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &set)) != NULL;) {
        drawn |= swarm_chance(swarm, percent) ? machine_bit(machine) : 0;
    }
    return drawn;
}

/* In half of the disasters, all replicas of one shard are lost, provided that a member remains. */
void disaster_strike(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    uint32_t shard = swarm_draw_shard(swarm);
    bool loses_shard =
        swarm_chance(swarm, 50) && choose_survivor(swarm, replicas_hosts(swarm, shard));
    if (!loses_shard && !choose_survivor(swarm, 0)) {
        return;
    }
    machine_set survivor = machine_bit(swarm->disaster.survivor);
    if (swarm_chance(swarm, 40)) {
        swarm_count(swarm, EVENT_STALE_SURVIVOR);
        faults_isolate(scenario->faults, survivor);
    }
    if (swarm_chance(swarm, 60)) {
        actions_churn(swarm);
    }
    machine_set others = swarm_members(swarm) & ~survivor;
    machine_set victims =
        loses_shard ? replicas_hosts(swarm, shard) & others : draw_machines(swarm, others, 65);
    if (victims != 0) {
        run_disaster(swarm, victims);
    } else {
        faults_suspend(scenario->faults);
    }
}

static void corrupt_machines(struct swarm *swarm, machine_set victims)
{
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &victims)) != NULL;) {
        resets_corrupt(swarm, machine);
    }
    resets_restart(swarm);
}

void disaster_corrupt_stores(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    machine_set candidates = swarm->established & swarm_members(swarm) & ~swarm->leaving;
    if (machine_set_size(candidates) < SCENARIO_MEMBERS_MIN || !choose_survivor(swarm, 0)) {
        return;
    }
    if (swarm_chance(swarm, 70)) {
        struct machine *outdated = machines_draw(scenario, candidates);
        candidates &= ~machine_bit(outdated);
        machine_power_off(outdated);
        (void)scenario_wait_random(scenario, 200, 2000);
    }
    faults_suspend(scenario->faults);
    bool loses_others = swarm_chance(swarm, 35);
    machine_set victims =
        draw_machines(swarm, candidates & swarm_members(swarm), loses_others ? 40 : 85);
    corrupt_machines(swarm, victims);
    if (swarm_chance(swarm, 30) && scenario_wait_random(scenario, 1, 1000)) {
        corrupt_machines(swarm, draw_machines(swarm, victims & swarm_members(swarm), 60));
    }

    /* The groups may have had the salvaged replicas deleted, and not have replaced them yet. */
    machine_set lost = 0;
    if (loses_others && scenario_wait_random(scenario, 1, 1500)) {
        machine_set spared = victims | machine_bit(swarm->disaster.survivor);
        lost = draw_machines(swarm, swarm_members(swarm) & ~spared, 80);
    }
    if ((victims | lost) != 0 && !scenario->world->failed) {
        run_disaster(swarm, lost);
    }
}

/* ---- Outdated survivors ---- */

/* Returns the sum of the incarnations of a machine's processes, or 0 if one of them is down. */
static uint64_t count_starts(const struct machine *machine)
{
    uint64_t starts = 0;
    for (size_t role = 0; role < SIM_ROLE_COUNT; role++) {
        if (machine->node->processes[role].role == NULL) {
            return 0;
        }
        starts += machine->node->processes[role].incarnation;
    }
    return starts;
}

bool disaster_is_known_missing(const struct swarm *swarm, uint32_t shard, struct position position)
{
    const struct witness *witness = &swarm->disaster.witness;
    return witness->machine != NULL && witness->shard == shard &&
           witness->machine->node->kind == SIM_NODE_MEMBER &&
           witness->machine->store == witness->store &&
           swarm->shards[shard].restart.last <= witness->outdated.index &&
           position.index > witness->outdated.index &&
           !position_precedes(witness->acknowledged, position);
}

/* Lets the shard acknowledge writes without the replica on `outdated`, and gives the cluster time
 * to spread that knowledge. The result has no machine if no leader has lasted long enough. */
static struct witness witness_outage(struct swarm *swarm, uint32_t shard, struct machine *machine,
                                     const struct machine *outdated)
{
    struct scenario *scenario = &swarm->scenario;
    const struct observed_replica *replicas = swarm->shards[shard].replicas;
    (void)scenario_wait_random(scenario, 2000, 3000);
    bool is_running = count_starts(machine) != 0;
    struct witness witness = {
        .store = machine->store,
        .shard = shard,
        .outdated = replicas[outdated->node->number].last,
        .acknowledged = writers_last_acknowledged(swarm, shard),
    };
    for (size_t attempt = 0; attempt < 3 && witness.machine == NULL; attempt++) {
        const struct machine *leader = replicas_leader(swarm, shard);
        uint64_t starts = leader != NULL ? count_starts(leader) : 0;
        raft_term term = leader != NULL ? replicas[leader->node->number].last.term : 0;
        (void)scenario_wait(scenario, GOSSIP_MS * NK_US_PER_MS);
        if (is_running && starts != 0 && leader == replicas_leader(swarm, shard) &&
            count_starts(leader) == starts && replicas[leader->node->number].last.term == term) {
            swarm_count(swarm, EVENT_WITNESSED_OUTAGE);
            witness.machine = machine;
        }
    }
    return witness;
}

void disaster_strike_after_outage(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    uint32_t shard = swarm_draw_shard(swarm);
    machine_set hosts = replicas_hosts(swarm, shard);
    struct machine *outdated = machines_draw(scenario, hosts & swarm->established);
    if (outdated == NULL || machine_set_size(hosts) < 3 || !choose_survivor(swarm, hosts)) {
        return;
    }
    faults_suspend(scenario->faults);
    if (swarm_chance(swarm, 50)) {
        machine_power_off(outdated);
    } else {
        faults_isolate(scenario->faults, machine_bit(outdated));
    }
    struct witness witness = witness_outage(swarm, shard, swarm->disaster.survivor, outdated);
    machine_set victims = hosts & swarm_members(swarm) & ~machine_bit(outdated);
    if (victims != 0 && !scenario->world->failed) {
        swarm->disaster.witness = witness;
        if (witness.machine != NULL && swarm_chance(swarm, 50)) {
            machine_power_off(witness.machine);
        }
        run_disaster(swarm, victims);
    } else {
        faults_suspend(scenario->faults);
    }
}
