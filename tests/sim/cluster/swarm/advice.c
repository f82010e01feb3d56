/* The operator reads the problems that "norikvctl status" prints, and performs their remedies. A
 * command is executed from its argument vector, as norikvctl would execute it. Beyond the output of
 * commands, the operator knows only which machines exist. The ground truth determines when the run
 * may end, but never which remedy is applied.
 *
 * The functions that perform a remedy return false if it does not apply, for example because no
 * spare machine exists. The operator then tries the problem's next remedy. */

#include <inttypes.h>
#include <stdlib.h>

#include "common/registry/problem_list.h"
#include "common/service/shard_list.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The operator acts only on a report that is newer than the previous remedy. */
#define ROUND_US          (700 * NK_US_PER_MS)

/* The default timeout of norikvctl. Unlike swarm_call, it outlasts the gateway's wait for an admin
 * process. */
#define STATUS_TIMEOUT_US (5 * NK_US_PER_SEC)

/* The number of consecutive rounds for which the operator lets the cluster repair an outage or a
 * divergence by itself. */
#define PATIENCE_ROUNDS   8

/* The remedies may need several times as long as a single repair. */
#define TIMEOUT_FACTOR    4

/* The probabilities in percent that the operator prefers a later remedy, and that the operator
 * repeats a command, for example because its response was lost. */
#define SKIP_PERCENT      20
#define REPEAT_PERCENT    20

#define REMEDY(name)      NORIKV__V1__CLOSED_SHARD__REMEDY__##name
#define ACTION(name)      NORIKV__V1__REMEDY__ACTION__##name

/* A remedy, and the output in which the operator has read it. */
struct advice {
    const Norikv__V1__GetProblemsResponse *status;
    const Norikv__V1__Problem *problem;
    const Norikv__V1__Remedy *remedy;
};

struct machine *advice_find_member(struct swarm *swarm, const char *node_id)
{
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &members)) != NULL;) {
        if (strcmp(machine->node->node_id, node_id) == 0) {
            return machine;
        }
    }
    return NULL;
}

/* Returns the problems that a random gateway lists, or NULL if it does not respond. */
static const Norikv__V1__GetProblemsResponse *read_status(struct swarm *swarm)
{
    Norikv__V1__GetProblemsRequest request = NORIKV__V1__GET_PROBLEMS_REQUEST__INIT;
    struct scenario *scenario = &swarm->scenario;
    uint64_t deadline_us = scenario->world->now_us + STATUS_TIMEOUT_US;
    struct call *call =
        call_submit(machines_draw_running(scenario), GATEWAY_OP_GET_PROBLEMS, &request.base);
    while (call_result(call) == CALL_PENDING && scenario->world->now_us < deadline_us &&
           scenario_wait(scenario, SCENARIO_STEP_US)) {
    }
    const Norikv__V1__GetProblemsResponse *status =
        call_unpack(call, &norikv__v1__get_problems_response__descriptor, &swarm->responses);
    call_close(&call);
    return status;
}

/* ---- Arguments ---- */

/* Returns the argument that follows `word` in the command, "" if `word` is the last argument, or
 * NULL if the command does not contain it. */
static const char *argument_after(const struct advice *advice, const char *word)
{
    const Norikv__V1__Remedy *remedy = advice->remedy;
    for (size_t i = 1; i < remedy->n_command; i++) {
        if (strcmp(remedy->command[i], word) == 0) {
            return i + 1 < remedy->n_command ? remedy->command[i + 1] : "";
        }
    }
    return NULL;
}

/* Returns the value of --shards, which may include the system shard. */
static shard_set shards_argument(struct swarm *swarm, const struct advice *advice)
{
    const char *list = argument_after(advice, "--shards");
    uint32_t *ids;
    size_t count = 0;
    if (list != NULL && !nk_shard_list_parse(list, &swarm->responses, &ids, &count)) {
        sim_fail(swarm->scenario.world, SIM_CHECK_ADVICE, "invalid list of shards: %s", list);
    }
    shard_set shards = 0;
    for (size_t i = 0; i < count; i++) {
        shards |= (shard_set)1 << ids[i];
    }
    return shards;
}

/* Returns the node ID that follows `word`. The placeholder NODE is replaced with a random node of
 * the problem, or with a random member if the problem lists no nodes. */
static char *node_argument(struct swarm *swarm, const struct advice *advice, const char *word)
{
    const Norikv__V1__Problem *problem = advice->problem;
    const char *argument = argument_after(advice, word);
    if (strcmp(argument, "NODE") != 0) {
        return (char *)argument;
    }
    return problem->n_nodes > 0
               ? problem->nodes[nk_prng_below(swarm->scenario.prng, problem->n_nodes)]
               : machines_draw(&swarm->scenario, swarm_members(swarm))->node->node_id;
}

static shard_set shards_of(const Norikv__V1__Problem *problem)
{
    shard_set shards = 0;
    for (size_t i = 0; i < problem->n_shards; i++) {
        shards |= (shard_set)1 << problem->shards[i];
    }
    return shards;
}

/* Sends the request of a command, sometimes twice. Returns whether a call has succeeded. */
static bool send_command(struct swarm *swarm, enum gateway_op op, const ProtobufCMessage *request,
                         const ProtobufCMessageDescriptor *response_type)
{
    bool succeeded = swarm_call(swarm, op, request, response_type) != NULL;
    if (swarm_chance(swarm, REPEAT_PERCENT)) {
        swarm_count(swarm, EVENT_ADVICE_REPEATED);
        succeeded |= swarm_call(swarm, op, request, response_type) != NULL;
    }
    return succeeded;
}

/* ---- Nodes and disks ---- */

/* Returns the members that the problem names, or all members if it names no node. */
static machine_set machines_of_problem(struct swarm *swarm, const Norikv__V1__Problem *problem)
{
    machine_set named = problem->n_nodes == 0 ? swarm_members(swarm) : 0;
    for (size_t i = 0; i < problem->n_nodes; i++) {
        struct machine *machine = advice_find_member(swarm, problem->nodes[i]);
        named |= machine != NULL ? machine_bit(machine) : 0;
    }
    return named;
}

static bool start_nodes(struct swarm *swarm, const struct advice *advice)
{
    machine_set stopped = machines_of_problem(swarm, advice->problem) &
                          machines_members_in(&swarm->scenario, MACHINE_OFF);
    bool applies = stopped != 0;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &stopped)) != NULL;) {
        swarm_count(swarm, EVENT_ADVICE_START_NODE);
        machine_start(machine);
    }
    return applies;
}

/* The operator first waits until the nodes that were added earlier are listed. */
static bool add_node(struct swarm *swarm, const struct advice *advice)
{
    const Norikv__V1__Placement *placement = advice->status->placement;
    if (placement == NULL || machine_set_size(swarm_members(swarm)) > placement->n_nodes) {
        return true;
    }
    bool added = actions_add_node(swarm);
    if (added) {
        swarm_count(swarm, EVENT_ADVICE_ADD_NODE);
    }
    return added;
}

/* Enlarges fixed disks only if no other remedy exists. */
static bool enlarge_disks(struct swarm *swarm, const struct advice *advice)
{
    const Norikv__V1__Problem *problem = advice->problem;
    bool applies =
        !swarm->has_fixed_disks || advice->remedy == problem->remedies[problem->n_remedies - 1];
    if (applies) {
        actions_enlarge_disks(swarm, machines_of_problem(swarm, problem), 0);
    }
    return applies;
}

/* The command gives up a copy of the data, so the operator first waits for the faults to end,
 * unless a recovery is waiting for the space. */
static bool run_release_data(struct swarm *swarm, const struct advice *advice)
{
    Norikv__V1__ReleaseDataRequest request = NORIKV__V1__RELEASE_DATA_REQUEST__INIT;
    request.node_id = node_argument(swarm, advice, "release-data");
    const char *data = advice->remedy->command[3];
    request.data = strcmp(data, "lost") == 0     ? NORIKV__V1__RELEASE_DATA_REQUEST__DATA__LOST
                   : strcmp(data, "tables") == 0 ? NORIKV__V1__RELEASE_DATA_REQUEST__DATA__TABLES
                                                 : NORIKV__V1__RELEASE_DATA_REQUEST__DATA__SALVAGED;
    bool applies = swarm->faults_stopped || swarm->disaster.phase == DISASTER_FINAL_RECOVERY;
    return applies && send_command(swarm, GATEWAY_OP_RELEASE_DATA, &request.base,
                                   &norikv__v1__release_data_response__descriptor);
}

static bool run_remove(struct swarm *swarm, const struct advice *advice)
{
    Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
    request.node_id = node_argument(swarm, advice, "remove");
    if (advice->remedy->only_if_lost && advice_find_member(swarm, request.node_id) != NULL) {
        return false;
    }
    if (send_command(swarm, GATEWAY_OP_REMOVE_NODE, &request.base,
                     &norikv__v1__remove_node_response__descriptor)) {
        swarm_count(swarm, EVENT_ADVICE_REMOVE_NODE);
    }
    return true;
}

static bool run_decommission(struct swarm *swarm, const struct advice *advice)
{
    struct machine *machine =
        advice_find_member(swarm, node_argument(swarm, advice, "decommission"));
    if (machine != NULL) {
        (void)actions_request_decommission(swarm, machine,
                                           argument_after(advice, "--cancel") != NULL);
    }
    return machine != NULL;
}

static bool run_set_replication_factor(struct swarm *swarm, const struct advice *advice)
{
    Norikv__V1__SetReplicationFactorRequest request =
        NORIKV__V1__SET_REPLICATION_FACTOR_REQUEST__INIT;
    request.replication_factor =
        (uint32_t)strtoul(argument_after(advice, "set-replication-factor"), NULL, 10);
    swarm->scenario.requested_factors |= (uint32_t)1 << request.replication_factor;
    swarm_count(swarm, EVENT_ADVICE_LOWER_FACTOR);
    (void)send_command(swarm, GATEWAY_OP_SET_REPLICATION_FACTOR, &request.base,
                       &norikv__v1__set_replication_factor_response__descriptor);
    return true;
}

/* ---- Shards ---- */

/* `from` is the node whose replica is kept, or NULL for a closed shard. */
static void accept_shard(struct swarm *swarm, uint32_t shard, char *from)
{
    Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
    request.shard = shard;
    if (from != NULL) {
        request.from_node_id = from;
    }
    swarm_count(swarm, from != NULL ? EVENT_ADVICE_CHOOSE_REPLICA : EVENT_ADVICE_ACCEPT);
    (void)send_command(swarm, GATEWAY_OP_ACCEPT_SHARD, &request.base,
                       &norikv__v1__accept_shard_response__descriptor);
    swarm->shards[shard].divergence.needs_leader |=
        strstr(swarm->last_error, "choose the leader") != NULL;
}

static bool run_compare(struct swarm *swarm, const struct advice *advice)
{
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        if ((shards_argument(swarm, advice) >> id & 1) != 0) {
            divergence_compare_keys(swarm, id);
        }
    }
    return false;
}

/* Returns whether the operator keeps the replica of a node. The operator recognizes a corrupt value
 * if a comparison has shown it, and keeps such a value only if the shard cannot commit
 * otherwise. */
static bool chooses_replica(struct swarm *swarm, uint32_t shard, const char *node_id)
{
    const struct divergence *divergence = &swarm->shards[shard].divergence;
    const struct machine *machine = advice_find_member(swarm, node_id);
    if (machine == NULL) {
        return true;
    }
    if ((divergence->seen_corrupt & machine_bit(machine)) != 0 && divergence->seen_correct != 0 &&
        !divergence->needs_leader) {
        return false;
    }
    if (divergence_affects(machine, shard)) {
        divergence_exempt(swarm, shard);
    }
    return true;
}

static bool run_accept(struct swarm *swarm, const struct advice *advice)
{
    shard_set shards = shards_argument(swarm, advice);
    char *from =
        argument_after(advice, "--from") != NULL ? node_argument(swarm, advice, "--from") : NULL;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        if ((shards >> id & 1) == 0) {
            continue;
        }
        if (from == NULL) {
            writers_abandon_backups(swarm, id);
        } else if (!chooses_replica(swarm, id, from)) {
            continue;
        }
        accept_shard(swarm, id, from);
    }
    return true;
}

/* Finds the newest intact backup that contains a shard, and the other shards of `wanted` that it
 * contains. Returns false if the cluster has not responded. job->backup is NULL if there is no such
 * backup. */
static bool choose_backup(struct swarm *swarm, shard_set wanted, struct operator_job *job)
{
    Norikv__V1__ListBackupsRequest request = NORIKV__V1__LIST_BACKUPS_REQUEST__INIT;
    const Norikv__V1__ListBackupsResponse *list =
        swarm_call(swarm, GATEWAY_OP_LIST_BACKUPS, &request.base,
                   &norikv__v1__list_backups_response__descriptor);
    for (size_t i = list != NULL ? list->n_backups : 0; i-- > 0 && job->shards == 0;) {
        if (list->backups[i]->state != NORIKV__V1__BACKUP__STATE__GOOD &&
            list->backups[i]->state != NORIKV__V1__BACKUP__STATE__UNVERIFIED &&
            list->backups[i]->state != NORIKV__V1__BACKUP__STATE__INCOMPLETE) {
            continue;
        }
        Norikv__V1__BackupRequest describe = NORIKV__V1__BACKUP_REQUEST__INIT;
        describe.backup_id = list->backups[i]->id;
        const Norikv__V1__Backup *backup = swarm_call(
            swarm, GATEWAY_OP_DESCRIBE_BACKUP, &describe.base, &norikv__v1__backup__descriptor);
        if (backup == NULL || catalog_find(swarm, backup->id) == NULL) {
            return false;
        }
        for (size_t k = 0; k < backup->n_shards; k++) {
            job->shards |= wanted & (shard_set)1 << backup->shards[k]->id;
        }
        job->backup = job->shards != 0 ? catalog_find(swarm, backup->id) : NULL;
    }
    return list != NULL;
}

/* A restore without --shards is meant for a new cluster, which this cluster is not. */
static bool run_restore(struct swarm *swarm, const struct advice *advice)
{
    shard_set shards = shards_argument(swarm, advice);
    struct operator_job job = {
        .op = GATEWAY_OP_RESTORE,
        .mode =
            argument_after(advice, "--replace") != NULL ? RESTORE_REPLACE : RESTORE_EMPTY_SHARDS,
    };
    if (shards == 0 || !jobs_are_finished(swarm)) {
        return false;
    }
    if (!choose_backup(swarm, shards, &job)) {
        return true;
    }
    if (job.backup != NULL) {
        swarm_count(swarm, EVENT_ADVICE_RESTORE);
        (void)jobs_run(swarm, job);
    }
    return job.backup != NULL;
}

/* ---- Recoveries ---- */

void advice_note_remedies(struct swarm *swarm, const Norikv__V1__RecoverResponse *response)
{
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        swarm->shards[id].has_remedy = false;
    }
    for (size_t i = 0; i < response->n_closed_shards; i++) {
        const Norikv__V1__ClosedShard *closed = response->closed_shards[i];
        struct swarm_shard *shard = &swarm->shards[closed->shard];
        shard->has_remedy = true;
        shard->remedy = closed->remedy;
        (void)snprintf(shard->remedy_backup, sizeof shard->remedy_backup, "%s", closed->backup_id);
    }
}

/* Tries the remedies that Recover has recommended. They must preserve every write that a backup
 * contains. Returns false if there is no such remedy. */
static bool follow_recovery_remedies(struct swarm *swarm, shard_set closed)
{
    struct operator_job job = {.op = GATEWAY_OP_RESTORE};
    bool accepted = false;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        struct swarm_shard *shard = &swarm->shards[id];
        if (!shard->has_remedy || (closed >> id & 1) == 0) {
            continue;
        }
        struct archived_backup *backup = catalog_find(swarm, shard->remedy_backup);
        enum restore_mode mode =
            shard->remedy == REMEDY(RESTORE) ? RESTORE_EMPTY_SHARDS : RESTORE_REPLACE;
        if (shard->remedy == REMEDY(ACCEPT)) {
            accept_shard(swarm, id, NULL);
            accepted = true;
        } else if (job.shards != 0 && (job.backup != backup || job.mode != mode)) {
            continue;
        } else if (backup != NULL) {
            job.backup = backup;
            job.mode = mode;
            job.shards |= (shard_set)1 << id;
        }
        shard->has_remedy = false;
    }
    if (job.shards != 0) {
        swarm_count(swarm, EVENT_ADVICE_RESTORE);
        (void)jobs_run(swarm, job);
    }
    return accepted || job.shards != 0;
}

/* Prints the commands for the closed shards, unless an earlier output is still at hand, and runs
 * them. */
static bool reopen_shards(struct swarm *swarm, shard_set closed)
{
    if (follow_recovery_remedies(swarm, closed)) {
        return true;
    }
    Norikv__V1__RecoverRequest request = NORIKV__V1__RECOVER_REQUEST__INIT;
    const Norikv__V1__RecoverResponse *response = swarm_call(
        swarm, GATEWAY_OP_RECOVER, &request.base, &norikv__v1__recover_response__descriptor);
    if (response != NULL && response->n_unavailable == 0) {
        advice_note_remedies(swarm, response);
    }
    return follow_recovery_remedies(swarm, closed);
}

/* disaster.c performs the dialog of a recovery. While faults are in effect, it decides by itself
 * when to do so. */
static bool run_recover(struct swarm *swarm, const struct advice *advice)
{
    if (advice->problem->code == NK_PROBLEM(AWAITING_RESTORE)) {
        return reopen_shards(swarm, shards_of(advice->problem));
    }
    bool applies = swarm->faults_stopped && swarm->outage_rounds >= PATIENCE_ROUNDS &&
                   (machines_of_kind(&swarm->scenario, SIM_NODE_LOST) | swarm->disaster.reset) != 0;
    if (applies) {
        swarm->outage_rounds = 0;
        disaster_finish_recovery(swarm);
    }
    return applies;
}

static bool run_resume_deletion(struct swarm *swarm, const struct advice *)
{
    Norikv__V1__ResumeBackupDeletionRequest request =
        NORIKV__V1__RESUME_BACKUP_DELETION_REQUEST__INIT;
    swarm_count(swarm, EVENT_ADVICE_RESUME_DELETION);
    (void)send_command(swarm, GATEWAY_OP_RESUME_BACKUP_DELETION, &request.base,
                       &norikv__v1__resume_backup_deletion_response__descriptor);
    return true;
}

/* Gives up the first unreachable backup. A backup that the simulator has destroyed never returns,
 * so the operator does not try a verification first. */
static bool run_delete_backup(struct swarm *swarm, const struct advice *)
{
    Norikv__V1__ListBackupsRequest request = NORIKV__V1__LIST_BACKUPS_REQUEST__INIT;
    const Norikv__V1__ListBackupsResponse *list =
        jobs_are_finished(swarm) ? swarm_call(swarm, GATEWAY_OP_LIST_BACKUPS, &request.base,
                                              &norikv__v1__list_backups_response__descriptor)
                                 : NULL;
    for (size_t i = 0; list != NULL && i < list->n_backups; i++) {
        if (list->backups[i]->state == NORIKV__V1__BACKUP__STATE__UNREACHABLE) {
            Norikv__V1__BackupRequest deletion = NORIKV__V1__BACKUP_REQUEST__INIT;
            deletion.backup_id = list->backups[i]->id;
            return swarm_call(swarm, GATEWAY_OP_DELETE_BACKUP, &deletion.base,
                              &norikv__v1__operation__descriptor) != NULL;
        }
    }
    return false;
}

/* ---- Remedies ---- */

/* Fails the run if the command is unknown, so that no advice remains untested. */
static bool run_command(struct swarm *swarm, const struct advice *advice)
{
    static const struct {
        const char *name;
        const char *subcommand;

        /* NULL for a command that only prints information. */
        bool (*run)(struct swarm *swarm, const struct advice *advice);
    } commands[] = {
        {"accept", NULL, run_accept},
        {"backup", "delete", run_delete_backup},
        {"backup", "resume-deletion", run_resume_deletion},
        {"backup", "verify", NULL},
        {"compare", NULL, run_compare},
        {"decommission", NULL, run_decommission},
        {"nodes", NULL, NULL},
        {"ok-to-stop", NULL, NULL},
        {"operations", NULL, NULL},
        {"placement", "set-replication-factor", run_set_replication_factor},
        {"recover", NULL, run_recover},
        {"release-data", NULL, run_release_data},
        {"remove", NULL, run_remove},
        {"restore", NULL, run_restore},
    };
    const char *name = advice->remedy->command[1];
    for (size_t i = 0; i < NK_COUNT_OF(commands); i++) {
        if (strcmp(commands[i].name, name) == 0 &&
            (commands[i].subcommand == NULL ||
             strcmp(commands[i].subcommand, argument_after(advice, name)) == 0)) {
            return commands[i].run != NULL && commands[i].run(swarm, advice);
        }
    }
    sim_fail(swarm->scenario.world, SIM_CHECK_ADVICE, "the operator cannot run the command %s",
             name);
    return true;
}

static bool perform_remedy(struct swarm *swarm, const struct advice *advice)
{
    switch (advice->remedy->action) {
    case ACTION(RUN_COMMAND):
        return run_command(swarm, advice);
    case ACTION(START_NODES):
        return start_nodes(swarm, advice);
    case ACTION(ADD_NODES):
        return add_node(swarm, advice);
    case ACTION(ENLARGE_DISKS):
        return enlarge_disks(swarm, advice);
    default:
        return false;
    }
}

static bool is_divergence(const Norikv__V1__Problem *problem)
{
    return problem->code == NK_PROBLEM(REPLICAS_DIVERGED) ||
           problem->code == NK_PROBLEM(SHARDS_DIVERGED);
}

/* Performs the first remedy that applies. The operator sometimes skips a remedy that has an
 * alternative, but never the commands of a recovery, because they preserve the most data. */
static void remedy_problem(struct swarm *swarm, const Norikv__V1__GetProblemsResponse *status,
                           const Norikv__V1__Problem *problem)
{
    bool is_closed =
        problem->code == NK_PROBLEM(AWAITING_RESTORE) || problem->code == NK_PROBLEM(RESTORING);
    if (is_closed && !jobs_are_finished(swarm)) {
        return;
    }
    for (size_t i = 0; i < problem->n_remedies; i++) {
        const struct advice advice = {status, problem, problem->remedies[i]};
        bool may_skip = i + 1 < problem->n_remedies && argument_after(&advice, "recover") == NULL;
        if (!(may_skip && swarm_chance(swarm, SKIP_PERCENT)) && perform_remedy(swarm, &advice)) {
            return;
        }
    }
}

/* Remedies one random divergence that has persisted. Each node of a diverged shard has a problem of
 * its own, whose command keeps that node's data. */
static void remedy_divergence(struct swarm *swarm, const Norikv__V1__GetProblemsResponse *status)
{
    shard_set diverged = 0;
    for (size_t i = 0; i < status->n_problems; i++) {
        diverged |= is_divergence(status->problems[i]) ? shards_of(status->problems[i]) : 0;
    }
    shard_set recent = 0;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        size_t *rounds = &swarm->shards[id].divergence.reported_rounds;
        *rounds = (diverged >> id & 1) != 0 ? *rounds + 1 : 0;
        recent |= (shard_set)(*rounds <= PATIENCE_ROUNDS) << id;
    }
    const Norikv__V1__Problem *chosen = NULL;
    for (size_t i = 0, count = 0; i < status->n_problems; i++) {
        const Norikv__V1__Problem *problem = status->problems[i];
        if (is_divergence(problem) && (shards_of(problem) & recent) == 0 &&
            nk_prng_below(swarm->scenario.prng, ++count) == 0) {
            chosen = problem;
        }
    }
    if (chosen != NULL) {
        remedy_problem(swarm, status, chosen);
    }
}

shard_set advice_unblock_snapshots(struct swarm *swarm)
{
    const Norikv__V1__GetProblemsResponse *status = read_status(swarm);
    if (status == NULL) {
        return 0;
    }
    shard_set blocked = 0;
    for (size_t i = 0; i < status->n_problems; i++) {
        bool needs_space = status->problems[i]->code == NK_PROBLEM(SNAPSHOTS_NEED_SPACE) ||
                           status->problems[i]->code == NK_PROBLEM(OUTDATED_TABLES_RETAINED);
        if (needs_space || is_divergence(status->problems[i])) {
            blocked |= shards_of(status->problems[i]);
        }
        if (needs_space) {
            remedy_problem(swarm, status, status->problems[i]);
        }
    }
    remedy_divergence(swarm, status);
    return blocked;
}

/* Returns the remedy that recommends a recovery from an outage, or NULL. */
static const Norikv__V1__Remedy *find_recovery(const Norikv__V1__GetProblemsResponse *status)
{
    for (size_t i = 0; status != NULL && i < status->n_problems; i++) {
        const Norikv__V1__Problem *problem = status->problems[i];
        for (size_t k = 0; k < problem->n_remedies; k++) {
            const struct advice advice = {status, problem, problem->remedies[k]};
            if (problem->code == NK_PROBLEM(SHARDS_UNAVAILABLE) &&
                argument_after(&advice, "recover") != NULL) {
                return advice.remedy;
            }
        }
    }
    return NULL;
}

void advice_await_recovery(struct swarm *swarm)
{
    struct sim_world *world = swarm->scenario.world;
    uint64_t timeout_us = world->options.recovery_ms * NK_US_PER_MS;
    uint64_t started_us = world->now_us;
    uint64_t deadline_us = started_us + timeout_us;
    for (shard_set unavailable; (unavailable = replicas_unavailable_shards(swarm)) != 0;) {
        if (find_recovery(read_status(swarm)) != NULL) {
            swarm_count(swarm, EVENT_ADVICE_RECOVER);
            return;
        }

        if ((advice_unblock_snapshots(swarm) & unavailable) != 0) {
            deadline_us = started_us + TIMEOUT_FACTOR * timeout_us;
        }
        if (world->now_us >= deadline_us) {
            sim_fail(world, SIM_CHECK_ADVICE, "status does not recommend a recovery in an outage");
        }
        if (!scenario_wait(&swarm->scenario, ROUND_US)) {
            return;
        }
    }
}

/* ---- Rounds ---- */

void advice_follow_once(struct swarm *swarm)
{
    if (machines_members_in(&swarm->scenario, MACHINE_OFF) == swarm_members(swarm)) {
        scenario_start_members(&swarm->scenario);
    }
    const Norikv__V1__GetProblemsResponse *status = read_status(swarm);
    if (status == NULL) {
        return;
    }
    bool has_outage = false;
    for (size_t i = 0; i < status->n_problems; i++) {
        sim_trace(swarm->scenario.world, "problem", status->problems[i]->summary, 0);
        has_outage |= status->problems[i]->code == NK_PROBLEM(SHARDS_UNAVAILABLE);
    }
    swarm->outage_rounds = has_outage && swarm->faults_stopped ? swarm->outage_rounds + 1 : 0;

    /* A recovery makes the rest of the output obsolete. */
    for (size_t i = 0, rounds = swarm->outage_rounds; i < status->n_problems; i++) {
        if (swarm->outage_rounds != rounds) {
            return;
        }
        /* A notice requires no action, so the cluster must become healthy without one. */
        bool is_notice = status->problems[i]->code == NK_PROBLEM(LOST_DATA_LEFT);
        if (!is_notice && !is_divergence(status->problems[i])) {
            remedy_problem(swarm, status, status->problems[i]);
        }
    }
    remedy_divergence(swarm, status);
}

static bool reports_health(struct swarm *swarm)
{
    struct machine *via = machines_draw_running(&swarm->scenario);
    struct nk_health *health =
        via != NULL ? via->node->processes[SIM_GATEWAY].context.health : NULL;
    return health != NULL && nk_health_reason(health)[0] == '\0';
}

static bool is_healthy(struct swarm *swarm, struct nk_text *reason)
{
    if (!scenario_is_healthy(&swarm->scenario, reason)) {
        return false;
    }
    nk_text_add(reason, jobs_are_finished(swarm) ? "nodes are missing, or a shard is not serving"
                                                 : "an operation has not finished");
    return jobs_are_finished(swarm) && replicas_are_intact(swarm) && reports_health(swarm);
}

static void fail_with_status(struct swarm *swarm, uint64_t timeout_ms, const char *reason)
{
    const Norikv__V1__GetProblemsResponse *status = read_status(swarm);
    char problems[512];
    struct nk_text text;
    nk_text_init(&text, problems, sizeof problems);
    for (size_t i = 0; status != NULL && i < status->n_problems; i++) {
        nk_text_printf(&text, "%s%s", i > 0 ? "; " : "", status->problems[i]->summary);
    }
    sim_fail(swarm->scenario.world, SIM_CHECK_ADVICE,
             "the operator did not reach health in %" PRIu64 " ms: %s (reported: %s)", timeout_ms,
             reason, text.size > 0 ? problems : "nothing");
}

void advice_reach_health(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct sim_world *world = scenario->world;
    uint64_t timeout_ms = TIMEOUT_FACTOR * world->options.recovery_ms;
    uint64_t deadline_us = world->now_us + timeout_ms * NK_US_PER_MS;
    uint64_t round_us = 0;
    swarm->outage_rounds = 0;
    while (scenario_wait(scenario, 5 * SCENARIO_STEP_US)) {
        char buffer[1024];
        struct nk_text reason;
        nk_text_init(&reason, buffer, sizeof buffer);
        if (is_healthy(swarm, &reason)) {
            return;
        }
        if (world->now_us >= deadline_us) {
            fail_with_status(swarm, timeout_ms, buffer);
        } else if (world->now_us >= round_us) {
            sim_trace(world, "unhealthy", buffer, 0);
            advice_follow_once(swarm);
            round_us = world->now_us + ROUND_US;
        }
    }
}
