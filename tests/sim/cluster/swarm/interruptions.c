/* Most phases last only milliseconds, so a fault at a random time would rarely hit them. Instead, a
 * process is inspected after each tick, and is paused when it reaches the planned phase. The
 * operator interrupts the operation during that pause. */

#include "common/base/assert.h"
#include "services/admin/admin.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The pause is long enough for the next step of the scenario and the delivery of a request. */
#define PAUSE_US     (5 * SCENARIO_STEP_US)

/* These values stand for the phases before the first stage and after a failure. */
#define STAGE_QUEUED 0
#define STAGE_FAILED UINT32_MAX

#define KIND(name)   NORIKV__V1__OPERATION__KIND__##name

typedef Norikv__Internal__V1__JobRecord job_record;

static const struct phase {
    const char *name;

    /* The kind and the stage of an operation of the admin process. */
    Norikv__V1__Operation__Kind kind;
    uint32_t stage;

    /* Set if there is no command that cancels the operation in this phase. */
    bool ignores_cancel;
} phases[PHASE_COUNT] = {
    [PHASE_BACKUP_WAITING] = {"backup, waiting", KIND(BACKUP), STAGE_QUEUED, false},
    [PHASE_BACKUP_COPYING] = {"backup, copying", KIND(BACKUP), 1, false},
    [PHASE_BACKUP_PUBLISHING] = {"backup, publishing", KIND(BACKUP), 2, false},
    [PHASE_BACKUP_COLLECTING] = {"backup, collecting garbage", KIND(BACKUP), 3, false},
    [PHASE_BACKUP_CLEANUP] = {"canceled backup, cleaning up", KIND(BACKUP), STAGE_FAILED, true},
    [PHASE_VERIFY_WAITING] = {"verification, waiting", KIND(VERIFY), STAGE_QUEUED, false},
    [PHASE_VERIFY_READING] = {"verification, reading", KIND(VERIFY), 1, false},
    [PHASE_DELETE_WAITING] = {"deletion, waiting", KIND(DELETE), STAGE_QUEUED, false},
    [PHASE_DELETE_LOCATING] = {"deletion, locating", KIND(DELETE), 1, false},
    [PHASE_DELETE_DELETING] = {"deletion, deleting", KIND(DELETE), 2, false},
    [PHASE_RESTORE_WAITING] = {"restore, waiting", KIND(RESTORE), STAGE_QUEUED, false},
    [PHASE_RESTORE_CHECKING] = {"restore, checking", KIND(RESTORE), 1, false},
    [PHASE_RESTORE_CLOSING] = {"restore, closing", KIND(RESTORE), 2, false},
    [PHASE_RESTORE_IMPORTING] = {"restore, importing", KIND(RESTORE), 3, false},
    [PHASE_RESTORE_OPENING] = {"restore, opening", KIND(RESTORE), 4, false},
    [PHASE_RESTORE_CLEANUP] = {"canceled restore, cleaning up", KIND(RESTORE), STAGE_FAILED, true},
    [PHASE_FLUSH_WAITING] = {"flush, waiting", KIND(FLUSH), STAGE_QUEUED, false},
    [PHASE_FLUSH_RUNNING] = {"flush, running", KIND(FLUSH), 1, false},
    [PHASE_COMPACT_WAITING] = {"compaction, waiting", KIND(COMPACT), STAGE_QUEUED, false},
    [PHASE_COMPACT_RUNNING] = {"compaction, running", KIND(COMPACT), 1, false},
    [PHASE_MOVE_COPYING] = {.name = "move, copying"},
    [PHASE_MOVE_SWITCHING] = {.name = "move, in the joint configuration"},
    [PHASE_DECOMMISSION_DRAINING] = {.name = "decommission, draining"},
    [PHASE_DECOMMISSION_DRAINED] = {.name = "decommission, drained"},
    [PHASE_REBUILD_DETECTED] = {.name = "rebuild, mismatch detected", .ignores_cancel = true},
    [PHASE_REBUILD_WAITING] = {.name = "rebuild, waiting", .ignores_cancel = true},
    [PHASE_REBUILD_COPYING] = {.name = "rebuild, copying", .ignores_cancel = true},
    [PHASE_RECOVERY_PLANNING] = {.name = "recovery, before the ban"},
    [PHASE_RECOVERY_BANNED] = {.name = "recovery, after the ban"},
    [PHASE_RECOVERY_RESTARTED] = {.name = "recovery, after a restart"},
};

static const struct {
    const char *name;
    enum swarm_feature feature;
} interruptions[INTERRUPTION_COUNT] = {
    [INTERRUPTION_CANCEL] = {"canceled", FEATURE_CANCELLATIONS},
    [INTERRUPTION_CRASH] = {"crashed", FEATURE_CRASHES},
    [INTERRUPTION_DELETE_INPUT] = {"input deleted", FEATURE_DELETIONS},
    [INTERRUPTION_FREEZE] = {"admin process frozen", FEATURE_PARTITIONS},
};

/* ---- Coverage ---- */

static bool is_possible(enum operation_phase phase, enum interruption interruption)
{
    return phase != PHASE_NONE &&
           !(interruption == INTERRUPTION_CANCEL && phases[phase].ignores_cancel) &&
           !(interruption == INTERRUPTION_FREEZE && phases[phase].kind == KIND(KIND_UNSPECIFIED));
}

/* Returns the number of possible combinations that precede the given one. */
static size_t number_combination(enum operation_phase phase, enum interruption interruption)
{
    size_t number = 0;
    for (size_t i = 0; i < (size_t)phase * INTERRUPTION_COUNT + interruption; i++) {
        number += is_possible(i / INTERRUPTION_COUNT, i % INTERRUPTION_COUNT);
    }
    return number;
}

size_t interruptions_count(void)
{
    return number_combination(PHASE_COUNT, 0);
}

const char *interruptions_name(size_t combination)
{
    static char name[80];
    for (size_t i = 0; i < (size_t)PHASE_COUNT * INTERRUPTION_COUNT; i++) {
        if (is_possible(i / INTERRUPTION_COUNT, i % INTERRUPTION_COUNT) && combination-- == 0) {
            (void)snprintf(name, sizeof name, "%s: %s", phases[i / INTERRUPTION_COUNT].name,
                           interruptions[i % INTERRUPTION_COUNT].name);
            break;
        }
    }
    return name;
}

void interruptions_record(struct swarm *swarm, struct trap trap)
{
    size_t combination = number_combination(trap.phase, trap.interruption);
    NK_ASSERT(EVENT_COUNT + combination < SIM_COVERAGE_MAX);
    swarm->coverage->counts[EVENT_COUNT + combination]++;
    sim_trace(swarm->scenario.world, "interrupted", interruptions_name(combination), 0);
}

/* ---- Detecting the phase ---- */

void interruptions_plan(struct swarm *swarm, enum operation_phase first, enum operation_phase last)
{
    struct nk_prng *prng = swarm->scenario.prng;
    swarm->trap = (struct trap){0};
    for (size_t attempt = 0; attempt < 2 && !swarm->faults_stopped; attempt++) {
        enum operation_phase phase = (enum operation_phase)nk_prng_between(prng, first, last);
        enum interruption interruption = (enum interruption)nk_prng_below(prng, INTERRUPTION_COUNT);
        if (is_possible(phase, interruption) &&
            swarm_has(swarm, interruptions[interruption].feature)) {
            swarm->trap.phase = phase;
            swarm->trap.interruption = interruption;
            swarm->trap.chance = swarm_chance(swarm, 50) ? 100 : 20;
            return;
        }
    }
}

bool interruptions_need_queue(const struct swarm *swarm)
{
    const struct phase *phase = &phases[swarm->trap.phase];
    return phase->kind != KIND(KIND_UNSPECIFIED) && phase->stage == STAGE_QUEUED;
}

/* Returns the newest unfinished operation of the given kind that the process knows of, or NULL. */
static const job_record *find_job(const struct sim_process *admin, Norikv__V1__Operation__Kind kind)
{
    const Norikv__Internal__V1__AdminState *state = admin_inspect_state(admin->role);
    for (size_t i = state != NULL ? state->n_jobs : 0; i-- > 0;) {
        const Norikv__V1__Operation *operation = state->jobs[i]->operation;
        if (operation->kind == kind && operation->state < NORIKV__V1__OPERATION__STATE__DONE) {
            return state->jobs[i];
        }
    }
    return NULL;
}

static bool is_job_in_phase(struct trap *trap, const struct sim_process *admin)
{
    const struct phase *phase = &phases[trap->phase];
    const job_record *job = find_job(admin, phase->kind);
    if (job == NULL) {
        return false;
    }
    trap->operation = job->operation->id;
    return (job->failed ? STAGE_FAILED : job->stage) == phase->stage;
}

static bool is_move_in_phase(const struct observed_replica *replica, enum operation_phase phase)
{
    bool has_learner = false;
    bool joint = false;
    for (size_t i = 0; i < replica->configuration.count; i++) {
        const struct raft_member *member = &replica->configuration.members[i];
        has_learner |= member->after != RAFT_VOTER;
        joint |= (member->before == RAFT_VOTER) != (member->after == RAFT_VOTER);
    }
    return replica->lease_valid && (phase == PHASE_MOVE_SWITCHING ? joint : has_learner && !joint);
}

/* A replica that must be rebuilt is not running, and is therefore not observed. */
static enum operation_phase find_rebuild_phase(const struct sim_process *shardhost,
                                               const struct observed_replica *replica)
{
    struct nk_buf snapshots = {0};
    if (sim_fs_exists(shardhost->node->fs, "fetched")) {
        sim_fs_list(shardhost->node->fs, "fetched", &snapshots);
    }
    bool fetching = snapshots.size > 0;
    nk_buf_deinit(&snapshots);
    return replica->id != 0 ? PHASE_REBUILD_DETECTED
           : fetching       ? PHASE_REBUILD_COPYING
                            : PHASE_REBUILD_WAITING;
}

static bool is_shardhost_in_phase(const struct swarm *swarm, const struct sim_process *shardhost)
{
    const struct trap *trap = &swarm->trap;
    size_t machine = shardhost->node->number;
    const struct swarm_shard *shard = &swarm->shards[trap->shard];
    switch (trap->phase) {
    case PHASE_MOVE_COPYING:
    case PHASE_MOVE_SWITCHING:
        return is_move_in_phase(&shard->replicas[machine], trap->phase) &&
               (replicas_hosts(swarm, trap->shard) & machine_bit(trap->subject)) != 0;
    case PHASE_DECOMMISSION_DRAINING:
    case PHASE_DECOMMISSION_DRAINED:
        /* The leader of the system shard completes a decommission. */
        return swarm->shards[swarm->total_shards].replicas[machine].lease_valid &&
               nk_cluster_registry_state(oracle_registry(swarm->scenario.oracle),
                                         trap->subject->store) == NK_STORE_DECOMMISSIONING &&
               replicas_exist_on(swarm, trap->subject) ==
                   (trap->phase == PHASE_DECOMMISSION_DRAINING);
    case PHASE_REBUILD_DETECTED:
    case PHASE_REBUILD_WAITING:
    case PHASE_REBUILD_COPYING:
        return shardhost->node == trap->subject->node &&
               shard->divergence.state == DIVERGENCE_DETECTED &&
               find_rebuild_phase(shardhost, &shard->replicas[machine]) == trap->phase;
    default:
        return false;
    }
}

void interruptions_observe(struct swarm *swarm, struct sim_process *process)
{
    struct trap *trap = &swarm->trap;
    if (trap->phase == PHASE_NONE || trap->process != NULL) {
        return;
    }
    bool in_phase =
        phases[trap->phase].kind != KIND(KIND_UNSPECIFIED)
            ? process->role_type == SIM_ADMIN && is_job_in_phase(trap, process)
            : process->role_type == SIM_SHARDHOST && is_shardhost_in_phase(swarm, process);
    if (in_phase && swarm_chance(swarm, trap->chance)) {
        trap->process = process;
        sim_process_pause(process, PAUSE_US);
    }
}

/* ---- Interrupting ---- */

static bool cancel_job(struct swarm *swarm, uint64_t id)
{
    Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
    request.id = id;
    return swarm_call(swarm, GATEWAY_OP_CANCEL_OPERATION, &request.base,
                      &norikv__v1__operation__descriptor) != NULL;
}

/* Returns whether the process has recorded a cancellation before the operation finished. */
static bool was_job_canceled(const struct sim_process *admin, uint64_t id)
{
    const Norikv__Internal__V1__AdminState *state =
        admin->role != NULL ? admin_inspect_state(admin->role) : NULL;
    for (size_t i = 0; state != NULL && i < state->n_jobs; i++) {
        if (state->jobs[i]->operation->id == id) {
            return state->jobs[i]->cancelled;
        }
    }
    return false;
}

static bool cancel_operation(struct swarm *swarm, struct trap trap)
{
    if (phases[trap.phase].kind != KIND(KIND_UNSPECIFIED)) {
        /* Slow workers prevent a short phase from ending before the request has been handled. */
        trap.process->node->disk_slow_until_us = trap.process->paused_until_us + PAUSE_US;
        return cancel_job(swarm, trap.operation) && was_job_canceled(trap.process, trap.operation);
    }
    if (trap.phase == PHASE_MOVE_COPYING || trap.phase == PHASE_MOVE_SWITCHING) {
        bool pending = swarm->move != NULL && call_result(swarm->move) == CALL_PENDING;
        call_close(&swarm->move);
        return pending;
    }
    return actions_request_decommission(swarm, trap.subject, true);
}

static void crash_operation(struct swarm *swarm, struct sim_process *process)
{
    uint64_t down_us = nk_prng_between(swarm->scenario.prng, 1, 1500) * NK_US_PER_MS;
    if (swarm_chance(swarm, 50)) {
        sim_process_kill(process, down_us);
    } else {
        sim_node_power_loss(process->node, down_us);
    }
}

/* Pauses an admin process until another one has taken over, and usually finished, its operation.
 * The process then continues with outdated state. */
static bool freeze_operation(struct swarm *swarm, struct trap trap)
{
    uint64_t pause_us = nk_prng_between(swarm->scenario.prng, 2000, 8000) * NK_US_PER_MS;
    sim_process_pause(trap.process, pause_us);
    return scenario_wait(&swarm->scenario, pause_us);
}

/* Deletes the backup that the operation reads, or loses a node with a replica that it reads. */
static bool delete_input(struct swarm *swarm, struct trap trap)
{
    const struct phase *phase = &phases[trap.phase];
    if (phase->kind == KIND(VERIFY) || phase->kind == KIND(DELETE) ||
        phase->kind == KIND(RESTORE)) {
        /* The backup that is ahead in the queue may be about to reuse the objects. */
        catalog_destroy(swarm, swarm->job.backup, phase->stage != STAGE_QUEUED);
        return true;
    }
    bool decommissions =
        trap.phase == PHASE_DECOMMISSION_DRAINING || trap.phase == PHASE_DECOMMISSION_DRAINED;
    struct machine *source = decommissions ? trap.subject : replicas_leader(swarm, trap.shard);
    return source != NULL && disaster_lose_node(swarm, source);
}

static bool is_trap_decided(struct swarm *swarm)
{
    return swarm->trap.process != NULL || (swarm->trap.operation != 0 && jobs_are_finished(swarm) &&
                                           phases[swarm->trap.phase].kind <= KIND(RESTORE));
}

/* Cancels the operation in one of its first stages, so that it has to clean up. */
static void provoke_cleanup(struct swarm *swarm, uint64_t timeout_ms)
{
    struct trap planned = swarm->trap;
    swarm->trap.phase = planned.phase == PHASE_BACKUP_CLEANUP ? PHASE_BACKUP_COPYING
                        : swarm_chance(swarm, 50)             ? PHASE_RESTORE_CLOSING
                                                              : PHASE_RESTORE_IMPORTING;
    (void)swarm_await(swarm, timeout_ms, is_trap_decided);
    struct trap early = swarm->trap;
    swarm->trap = (struct trap){0};
    if (early.process != NULL) {
        Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
        request.id = early.operation;
        struct call *call = call_submit(machines_draw_running(&swarm->scenario),
                                        GATEWAY_OP_CANCEL_OPERATION, &request.base);
        swarm->trap = planned;
        swarm->trap.chance = 100;
        (void)swarm_await(swarm, timeout_ms, is_trap_decided);
        call_close(&call);
    }
}

void interruptions_run(struct swarm *swarm, uint64_t timeout_ms)
{
    if (phases[swarm->trap.phase].stage == STAGE_FAILED) {
        provoke_cleanup(swarm, timeout_ms);
    } else if (swarm->trap.phase != PHASE_NONE) {
        (void)swarm_await(swarm, timeout_ms, is_trap_decided);
    }
    struct trap trap = swarm->trap;
    swarm->trap = (struct trap){0};
    if (trap.process == NULL || !sim_process_paused(trap.process) ||
        swarm->scenario.world->failed) {
        return;
    }
    bool interrupted = true;
    if (trap.interruption == INTERRUPTION_CANCEL) {
        interrupted = cancel_operation(swarm, trap);
    } else if (trap.interruption == INTERRUPTION_CRASH) {
        crash_operation(swarm, trap.process);
    } else if (trap.interruption == INTERRUPTION_FREEZE) {
        interrupted = freeze_operation(swarm, trap);
    } else {
        interrupted = delete_input(swarm, trap);
    }
    if (interrupted) {
        interruptions_record(swarm, trap);
    }
    if (swarm_has(swarm, FEATURE_DISASTERS) && swarm_chance(swarm, 15)) {
        disaster_strike(swarm);
    }
}
