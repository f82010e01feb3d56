/* The operator decides only on the basis of what the cluster reports: the health status, the
 * conditions of the shards, the placement plan, the response of Recover and the list of backups.
 * Beyond that, the operator knows only which machines exist. The ground truth determines when the
 * run may end, but never which remedy is applied. */

#include <inttypes.h>
#include <stdlib.h>

#include "common/service/node_condition.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The operator acts only on a report that is newer than the previous remedy. */
#define ROUND_US           (700 * NK_US_PER_MS)

/* The number of consecutive rounds with unavailable shards after which the operator recovers. */
#define UNAVAILABLE_ROUNDS 8

/* The remedies may need several times as long as a single repair. */
#define TIMEOUT_FACTOR     4

#define REMEDY(name)       NORIKV__V1__CLOSED_SHARD__REMEDY__##name

static struct machine *find_member(struct swarm *swarm, const char *node_id)
{
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &members)) != NULL;) {
        if (strcmp(machine->node->node_id, node_id) == 0) {
            return machine;
        }
    }
    return NULL;
}

/* Returns the state from which a random gateway generates /health, or NULL if it is not running. */
static struct nk_health *read_health(struct swarm *swarm)
{
    struct machine *via = machines_draw_running(&swarm->scenario);
    return via != NULL ? via->node->processes[SIM_GATEWAY].context.health : NULL;
}

static bool reports_reason(struct swarm *swarm, const char *code)
{
    struct nk_health *health = read_health(swarm);
    return health != NULL && strcmp(nk_health_reason(health), code) == 0;
}

/* Returns /health as a string, which is empty if the gateway is not running. The caller must
 * release the buffer. */
static struct nk_buf read_health_page(struct swarm *swarm)
{
    struct nk_health *health = read_health(swarm);
    struct nk_buf page = {0};
    if (health != NULL) {
        nk_health_json(health, &page);
    }
    nk_buf_append_u8(&page, 0);
    return page;
}

/* Returns whether /health shows a node with the condition. */
static bool reports_condition(struct swarm *swarm, enum nk_node_condition condition)
{
    struct nk_buf page = read_health_page(swarm);
    bool found = strstr((const char *)page.data, nk_node_condition_code(condition)) != NULL;
    nk_buf_deinit(&page);
    return found;
}

static shard_set shards_in_condition(struct swarm *swarm, enum nk_shard_condition condition)
{
    struct nk_health *health = read_health(swarm);
    shard_set shards = 0;
    for (uint32_t id = 0; health != NULL && id < swarm->total_shards; id++) {
        shards |= (shard_set)(nk_health_row(health, id)->condition == (int)condition) << id;
    }
    return shards;
}

/* Returns the first diverged shard that each node lists in /health. The shard's own condition is
 * not reported while its leader cannot commit entries. */
static shard_set shards_listed_as_diverged(struct swarm *swarm)
{
    static const char field[] = "\"diverged_shards\":\"";
    struct nk_buf page = read_health_page(swarm);
    shard_set shards = 0;
    for (char *rest = (char *)page.data; (rest = strstr(rest, field)) != NULL;) {
        shards |= (shard_set)1 << strtoul(rest + strlen(field), &rest, 10);
    }
    nk_buf_deinit(&page);
    return shards;
}

static bool is_blocked_by(const Norikv__V1__Placement *plan, const char *code)
{
    bool blocked = false;
    for (size_t i = 0; i < plan->n_blocked; i++) {
        blocked |= strcmp(plan->blocked[i]->reason, code) == 0;
    }
    return blocked;
}

/* ---- Nodes and disks ---- */

static void remedy_node(struct swarm *swarm, const Norikv__V1__Placement *plan,
                        const Norikv__V1__PlacementNode *node)
{
    struct machine *machine = find_member(swarm, node->node_id);
    if (node->down && machine == NULL) {
        Norikv__V1__RemoveNodeRequest request = NORIKV__V1__REMOVE_NODE_REQUEST__INIT;
        request.node_id = node->node_id;
        if (swarm_call(swarm, GATEWAY_OP_REMOVE_NODE, &request.base,
                       &norikv__v1__remove_node_response__descriptor) != NULL) {
            swarm_count(swarm, EVENT_ADVICE_REMOVE_NODE);
        }
    } else if (node->down && machine->state == MACHINE_OFF) {
        swarm_count(swarm, EVENT_ADVICE_START_NODE);
        machine_start(machine);
    } else if (machine != NULL && node->decommissioning && is_blocked_by(plan, "too_few_nodes") &&
               (swarm_chance(swarm, 50) || !actions_add_node(swarm))) {
        (void)actions_request_decommission(swarm, machine, true);
    }
}

static void remedy_missing_nodes(struct swarm *swarm, const Norikv__V1__Placement *plan)
{
    if (machine_set_size(swarm_members(swarm)) > plan->n_nodes) {
        return;
    }
    if (swarm_chance(swarm, 80) && actions_add_node(swarm)) {
        swarm_count(swarm, EVENT_ADVICE_ADD_NODE);
        return;
    }
    Norikv__V1__SetReplicationFactorRequest request =
        NORIKV__V1__SET_REPLICATION_FACTOR_REQUEST__INIT;
    request.replication_factor = (uint32_t)plan->n_nodes;
    swarm->scenario.requested_factors |= (uint32_t)1 << request.replication_factor;
    swarm_count(swarm, EVENT_ADVICE_LOWER_FACTOR);
    (void)swarm_call(swarm, GATEWAY_OP_SET_REPLICATION_FACTOR, &request.base,
                     &norikv__v1__set_replication_factor_response__descriptor);
}

/* Returns whether the plan reports shards that have no quorum. */
static bool remedy_placement(struct swarm *swarm)
{
    Norikv__V1__GetPlacementRequest request = NORIKV__V1__GET_PLACEMENT_REQUEST__INIT;
    request.limit = SWARM_SHARDS_MAX + 1;
    const Norikv__V1__Placement *plan = swarm_call(swarm, GATEWAY_OP_GET_PLACEMENT, &request.base,
                                                   &norikv__v1__placement__descriptor);
    if (plan == NULL || plan->n_nodes == 0) {
        /* The manual's remedy for a cluster without a registry is to start all nodes. */
        scenario_start_members(&swarm->scenario);
        return reports_reason(swarm, "no-leaders");
    }
    for (size_t i = 0; i < plan->n_nodes; i++) {
        remedy_node(swarm, plan, plan->nodes[i]);
    }
    if (is_blocked_by(plan, "no_space") || reports_condition(swarm, NK_CONDITION_DISK_FULL) ||
        reports_condition(swarm, NK_CONDITION_REBUILD_NEEDS_SPACE)) {
        swarm_count(swarm, EVENT_ADVICE_ENLARGE_DISKS);
        actions_enlarge_disks(swarm);
    }
    if (reports_reason(swarm, "too-few-nodes")) {
        remedy_missing_nodes(swarm, plan);
    }
    return is_blocked_by(plan, "no_quorum") || is_blocked_by(plan, "no_leader") ||
           is_blocked_by(plan, "no_report");
}

/* ---- Shards ---- */

static void accept_shard(struct swarm *swarm, uint32_t shard, struct machine *from)
{
    Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
    request.shard = shard;
    if (from != NULL) {
        request.from_node_id = from->node->node_id;
        swarm_count(swarm, EVENT_ADVICE_CHOOSE_REPLICA);
    } else {
        swarm_count(swarm, EVENT_ADVICE_ACCEPT);
    }
    (void)swarm_call(swarm, GATEWAY_OP_ACCEPT_SHARD, &request.base,
                     &norikv__v1__accept_shard_response__descriptor);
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

/* Without a recommendation, the operator restores the newest backup or accepts the contents. */
static void remedy_closed_shards(struct swarm *swarm)
{
    shard_set closed = shards_in_condition(swarm, NK_SHARD_AWAITING_RESTORE) |
                       shards_in_condition(swarm, NK_SHARD_RESTORING);
    struct operator_job job = {.op = GATEWAY_OP_RESTORE, .mode = RESTORE_REPLACE};
    if (closed == 0 || !jobs_are_finished(swarm) || follow_recovery_remedies(swarm, closed) ||
        !choose_backup(swarm, closed, &job)) {
        return;
    }
    if (job.backup != NULL && swarm_chance(swarm, 80)) {
        swarm_count(swarm, EVENT_ADVICE_RESTORE);
        (void)jobs_run(swarm, job);
        return;
    }
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        if ((closed >> id & 1) != 0) {
            writers_abandon_backups(swarm, id);
            accept_shard(swarm, id, NULL);
        }
    }
}

void advice_remedy_diverged_shards(struct swarm *swarm)
{
    shard_set diverged = shards_in_condition(swarm, NK_SHARD_DIVERGED);
    if (swarm->disaster.phase == DISASTER_FINAL_RECOVERY) {
        diverged |= shards_listed_as_diverged(swarm);
    }
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        struct divergence *divergence = &swarm->shards[id].divergence;
        divergence->reported_rounds = (diverged >> id & 1) ? divergence->reported_rounds + 1 : 0;
        struct machine *from = divergence->reported_rounds > UNAVAILABLE_ROUNDS
                                   ? machines_draw(&swarm->scenario, replicas_hosts(swarm, id))
                                   : NULL;
        if (from != NULL && from == divergence->victim) {
            divergence_exempt(swarm, id);
        }
        if (from != NULL) {
            accept_shard(swarm, id, from);
        }
    }
}

static void remedy_suspended_deletion(struct swarm *swarm)
{
    Norikv__V1__GetBackupStatusRequest query = NORIKV__V1__GET_BACKUP_STATUS_REQUEST__INIT;
    const Norikv__V1__BackupStatus *status = swarm_call(
        swarm, GATEWAY_OP_GET_BACKUP_STATUS, &query.base, &norikv__v1__backup_status__descriptor);
    if (status != NULL && status->deletion_suspended) {
        Norikv__V1__ResumeBackupDeletionRequest request =
            NORIKV__V1__RESUME_BACKUP_DELETION_REQUEST__INIT;
        swarm_count(swarm, EVENT_ADVICE_RESUME_DELETION);
        (void)swarm_call(swarm, GATEWAY_OP_RESUME_BACKUP_DELETION, &request.base,
                         &norikv__v1__resume_backup_deletion_response__descriptor);
    }
}

/* ---- Rounds ---- */

/* Returns whether the cluster reports unavailable shards. */
static bool run_round(struct swarm *swarm)
{
    bool unavailable = remedy_placement(swarm);
    remedy_suspended_deletion(swarm);
    remedy_closed_shards(swarm);
    advice_remedy_diverged_shards(swarm);
    return unavailable;
}

void advice_follow_once(struct swarm *swarm)
{
    (void)run_round(swarm);
}

static bool is_healthy(struct swarm *swarm, struct nk_text *reason)
{
    if (!scenario_is_healthy(&swarm->scenario, reason)) {
        return false;
    }
    nk_text_add(reason, jobs_are_finished(swarm) ? "nodes are missing, or a shard is not serving"
                                                 : "an operation has not finished");
    return jobs_are_finished(swarm) && replicas_are_intact(swarm) && reports_reason(swarm, "");
}

void advice_reach_health(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct sim_world *world = scenario->world;
    uint64_t timeout_ms = TIMEOUT_FACTOR * world->options.recovery_ms;
    uint64_t deadline_us = world->now_us + timeout_ms * NK_US_PER_MS;
    uint64_t round_us = 0;
    size_t unavailable_rounds = 0;
    while (scenario_wait(scenario, 5 * SCENARIO_STEP_US)) {
        char buffer[1024];
        struct nk_text reason;
        nk_text_init(&reason, buffer, sizeof buffer);
        if (is_healthy(swarm, &reason)) {
            return;
        }
        if (world->now_us >= deadline_us) {
            struct nk_health *health = read_health(swarm);
            sim_fail(world, SIM_CHECK_ADVICE,
                     "the operator did not reach health in %" PRIu64 " ms (reported: %s): %s",
                     timeout_ms, health != NULL ? nk_health_reason(health) : "nothing", buffer);
        } else if (world->now_us >= round_us) {
            sim_trace(world, "unhealthy", buffer, 0);
            unavailable_rounds = run_round(swarm) ? unavailable_rounds + 1 : 0;
            round_us = world->now_us + ROUND_US;
        }
        if (unavailable_rounds >= UNAVAILABLE_ROUNDS &&
            machines_of_kind(scenario, SIM_NODE_LOST) != 0) {
            unavailable_rounds = 0;
            disaster_finish_recovery(swarm);
        }
    }
}
