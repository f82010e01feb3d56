/* The operator polls an operation by repeating its request with the same idempotency key. Its ID is
 * not reliable, because a recovery of the system shard can cause IDs to be reused. The result of
 * the operation therefore becomes known whatever happens in the meantime. */

#include "proto/binary.h"
#include "tests/sim/cluster/swarm/swarm.h"

#define POLL_US (100 * NK_US_PER_MS)

/* The time for which the operator waits for an operation before turning to another action. */
#define WAIT_MS 3000

static uint32_t first_shard(shard_set shards)
{
    return (uint32_t)__builtin_ctz(shards);
}

static struct call *submit_restore(struct swarm *swarm, struct machine *via, char *key)
{
    struct operator_job *job = &swarm->job;
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    request.idempotency_key = key;
    request.backup_id = job->backup->id;
    if (job->mode == RESTORE_RANGE) {
        Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
        range.prefix = nk_binary_of(writers_tag(swarm, first_shard(job->shards)));
        range.start = nk_binary_of(writers_prefix(swarm, first_shard(job->shards)));
        request.range = &range;
        return call_submit(via, job->op, &request.base);
    }
    uint32_t shards[SWARM_SHARDS_MAX];
    request.shards = shards;
    for (shard_set rest = job->shards; rest != 0; rest &= rest - 1) {
        shards[request.n_shards++] = first_shard(rest);
    }
    request.keep_existing = job->mode == RESTORE_KEEP_EXISTING;
    request.replace = job->mode == RESTORE_REPLACE;
    return call_submit(via, job->op, &request.base);
}

static struct call *submit_job(struct swarm *swarm)
{
    struct operator_job *job = &swarm->job;
    struct machine *via = machines_draw_running(&swarm->scenario);
    char key[16];
    (void)snprintf(key, sizeof key, "job %u", job->number);
    if (job->op == GATEWAY_OP_CREATE_BACKUP) {
        Norikv__V1__CreateBackupRequest request = NORIKV__V1__CREATE_BACKUP_REQUEST__INIT;
        request.idempotency_key = key;
        return call_submit(via, job->op, &request.base);
    }
    if (job->op == GATEWAY_OP_VERIFY_BACKUP || job->op == GATEWAY_OP_DELETE_BACKUP) {
        Norikv__V1__BackupRequest request = NORIKV__V1__BACKUP_REQUEST__INIT;
        request.idempotency_key = key;
        request.backup_id = job->backup->id;
        return call_submit(via, job->op, &request.base);
    }
    return submit_restore(swarm, via, key);
}

static void record_restore(struct swarm *swarm)
{
    const struct operator_job *job = &swarm->job;

    /* A recovery may have discarded the writes of a restore that has succeeded. */
    bool durable = oracle_registry(swarm->scenario.oracle)->version.recovery == job->recovery;
    for (shard_set rest = job->shards; rest != 0; rest &= rest - 1) {
        uint32_t shard = first_shard(rest);
        if (!job->backup->shards[shard].present && job->mode != RESTORE_RANGE) {
            sim_fail(swarm->scenario.world, SIM_CHECK_BACKUP,
                     "shard %u was restored from %s, which does not contain it", shard,
                     job->backup->id);
        }
        if (durable) {
            writers_restore_succeeded(swarm, shard);
            models_restore_succeeded(swarm, shard);
        }
        swarm_count(swarm, job->mode == RESTORE_RANGE     ? EVENT_RANGE_RESTORED
                           : job->mode == RESTORE_REPLACE ? EVENT_SHARD_REPLACED
                                                          : EVENT_SHARD_REFILLED);
    }
}

static void handle_poll(struct swarm *swarm)
{
    struct operator_job *job = &swarm->job;
    enum nk_err err = call_error(job->call);
    if (err != NK_OK) {
        job->op = err == NK_INVALID || err == NK_NOT_FOUND ? GATEWAY_OP_NONE : job->op;
        return;
    }
    const Norikv__V1__Operation *operation =
        call_unpack(job->call, &norikv__v1__operation__descriptor, &swarm->responses);
    if (operation->state == NORIKV__V1__OPERATION__STATE__DONE &&
        operation->kind == NORIKV__V1__OPERATION__KIND__RESTORE) {
        record_restore(swarm);
    }
    if (operation->state >= NORIKV__V1__OPERATION__STATE__DONE) {
        sim_trace(swarm->scenario.world, "job-finished", operation->message, operation->state);
        job->op = GATEWAY_OP_NONE;
        if (strstr(operation->message, "DISK_FULL") != NULL) {
            /* A restore of whole shards counts their current size as available, so it would not
             * fit without their dead records either. Only the final restores must succeed. */
            bool must_fit = swarm->faults_stopped && job->mode != RESTORE_RANGE;
            actions_enlarge_disks(swarm, swarm_members(swarm), must_fit ? job->shards : 0);
        }
    }
}

void jobs_step(struct swarm *swarm)
{
    struct operator_job *job = &swarm->job;
    uint64_t now_us = swarm->scenario.world->now_us;
    if (job->call != NULL && call_result(job->call) != CALL_PENDING) {
        handle_poll(swarm);
        call_close(&job->call);
        job->next_poll_us = now_us + POLL_US;
    }
    if (job->op != GATEWAY_OP_NONE && job->call == NULL && now_us >= job->next_poll_us) {
        job->call = submit_job(swarm);
    }
}

bool jobs_are_finished(struct swarm *swarm)
{
    return swarm->job.op == GATEWAY_OP_NONE;
}

/* Plans the interruption of an operation. If it is to be interrupted while it waits, queues a
 * backup ahead of it. */
static void plan_interruption(struct swarm *swarm, enum operation_phase first,
                              enum operation_phase last)
{
    interruptions_plan(swarm, first, last);
    if (interruptions_need_queue(swarm)) {
        struct trap trap = swarm->trap;
        swarm->trap = (struct trap){0};
        Norikv__V1__CreateBackupRequest request = NORIKV__V1__CREATE_BACKUP_REQUEST__INIT;
        (void)swarm_call(swarm, GATEWAY_OP_CREATE_BACKUP, &request.base,
                         &norikv__v1__operation__descriptor);
        swarm->trap = trap;
    }
}

static void prepare_restore(struct swarm *swarm)
{
    const struct operator_job *job = &swarm->job;
    for (shard_set rest = job->shards; rest != 0; rest &= rest - 1) {
        uint32_t shard = first_shard(rest);
        writers_restore_requested(swarm, shard);
        models_restore_requested(swarm, shard);
        if (job->overrides_backups) {
            writers_abandon_backups(swarm, shard);
        }
        if (job->backup->shards[shard].has_corrupt_counter) {
            divergence_exempt(swarm, shard);
        }
    }
}

bool jobs_run(struct swarm *swarm, struct operator_job job)
{
    if (!swarm_await(swarm, WAIT_MS, jobs_are_finished)) {
        return false;
    }
    if (job.op == GATEWAY_OP_CREATE_BACKUP) {
        plan_interruption(swarm, PHASE_BACKUP_WAITING, PHASE_BACKUP_CLEANUP);
    } else if (job.op == GATEWAY_OP_VERIFY_BACKUP) {
        plan_interruption(swarm, PHASE_VERIFY_WAITING, PHASE_VERIFY_READING);
    } else if (job.op == GATEWAY_OP_DELETE_BACKUP) {
        plan_interruption(swarm, PHASE_DELETE_WAITING, PHASE_DELETE_DELETING);
        catalog_discard(swarm, job.backup);
    } else {
        plan_interruption(swarm, PHASE_RESTORE_WAITING, PHASE_RESTORE_CLEANUP);
    }
    job.number = swarm->job.number + 1;
    job.recovery = oracle_registry(swarm->scenario.oracle)->version.recovery;
    swarm->job = job;
    sim_trace(swarm->scenario.world, gateway_operation_of(job.op)->name,
              job.backup != NULL ? job.backup->id : "", job.shards);
    if (job.op == GATEWAY_OP_RESTORE) {
        sim_trace(swarm->scenario.world, "restore-mode", "", job.mode);
        prepare_restore(swarm);
    }
    interruptions_run(swarm, WAIT_MS);
    return swarm_await(swarm, WAIT_MS, jobs_are_finished);
}

/* ---- Actions ---- */

void jobs_set_schedule(struct swarm *swarm)
{
    char name[] = "regular";
    char cron[16];
    (void)snprintf(cron, sizeof cron, "@every %us",
                   (unsigned)nk_prng_between(swarm->scenario.prng, 1, 4));
    Norikv__V1__Schedule schedule = NORIKV__V1__SCHEDULE__INIT;
    schedule.name = name;
    schedule.cron = cron;
    schedule.keep_last = (uint32_t)nk_prng_below(swarm->scenario.prng, 3);
    schedule.keep_daily = schedule.keep_last == 0 || swarm_chance(swarm, 30) ? 7 : 0;
    (void)swarm_call(swarm, GATEWAY_OP_PUT_SCHEDULE, &schedule.base,
                     &norikv__v1__schedule__descriptor);
}

void jobs_create_backup(struct swarm *swarm)
{
    (void)jobs_run(swarm, (struct operator_job){.op = GATEWAY_OP_CREATE_BACKUP});
}

/* Returns a random backup, after creating one if there is none. Returns NULL if that fails. */
static struct archived_backup *obtain_backup(struct swarm *swarm)
{
    if (catalog_draw(swarm) == NULL) {
        jobs_create_backup(swarm);
        (void)scenario_wait_random(&swarm->scenario, 1, 500);
    }
    return catalog_draw(swarm);
}

void jobs_verify_backup(struct swarm *swarm)
{
    struct operator_job job = {.op = GATEWAY_OP_VERIFY_BACKUP, .backup = obtain_backup(swarm)};
    if (job.backup != NULL) {
        (void)jobs_run(swarm, job);
    }
}

void jobs_delete_backup(struct swarm *swarm)
{
    struct operator_job job = {.op = GATEWAY_OP_DELETE_BACKUP, .backup = obtain_backup(swarm)};
    if (job.backup != NULL) {
        (void)jobs_run(swarm, job);
    }
}

void jobs_restore_backup(struct swarm *swarm)
{
    struct nk_prng *prng = swarm->scenario.prng;
    struct operator_job job = {.op = GATEWAY_OP_RESTORE, .backup = obtain_backup(swarm)};
    if (job.backup == NULL) {
        return;
    }
    job.mode = swarm_chance(swarm, 40) ? RESTORE_REPLACE
                                       : (enum restore_mode)nk_prng_below(prng, RESTORE_MODE_COUNT);
    job.shards = (shard_set)1 << swarm_draw_shard(swarm);
    if (job.mode != RESTORE_RANGE) {
        job.shards |= (shard_set)nk_prng_below(prng, (uint64_t)1 << swarm->total_shards);
        job.overrides_backups = true;
    }
    (void)jobs_run(swarm, job);
}

/* These requests have no idempotency key, and their results do not affect any check. */
void jobs_maintain_shard(struct swarm *swarm)
{
    bool flush = swarm_chance(swarm, 50);
    plan_interruption(swarm, flush ? PHASE_FLUSH_WAITING : PHASE_COMPACT_WAITING,
                      flush ? PHASE_FLUSH_RUNNING : PHASE_COMPACT_RUNNING);
    uint32_t shard = swarm_draw_shard(swarm);
    swarm->trap.shard = shard;
    Norikv__V1__CompactShardsRequest request = NORIKV__V1__COMPACT_SHARDS_REQUEST__INIT;
    request.shards = &shard;
    request.n_shards = 1;
    request.flush_only = flush;
    struct machine *via = machines_draw_running(&swarm->scenario);
    struct call *call = call_submit(via, GATEWAY_OP_COMPACT_SHARDS, &request.base);
    (void)scenario_wait(&swarm->scenario, SCENARIO_STEP_US);
    interruptions_run(swarm, WAIT_MS / 3);
    call_close(&call);
}
