#include "services/admin/jobs/runner.h"

#include <stdarg.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/registry/cluster_registry.h"
#include "proto/norikv/v1/kv.pb-c.h"

#define NOTIFY_TIMEOUT_US   (2 * NK_US_PER_SEC)

/* The minimum charge against the rate limit, because even a small object costs syncs or a round
 * trip. */
#define PACE_BYTES_MIN      (256 * NK_KIB)
#define LISTED_MAX          ((size_t)12)

/* An operation fails after the admin process has crashed this many times without making progress.
 * If the process continues to crash, the cleanup is skipped too, because the cleanup may be causing
 * the crashes. */
#define CRASHES_MAX         5U
#define CLEANUP_CRASHES_MAX 2U

/* An RPC together with its encoded request. */
struct owned_call {
    struct nk_call call;

    /* The task that waits for the response, or NULL if the response is ignored. */
    struct task *task;
    struct nk_list link;
    struct nk_buf request;
};

/* ---- Calls ---- */

static void free_call(struct owned_call *owned)
{
    nk_list_remove(&owned->link);
    nk_buf_deinit(&owned->request);
    nk_free(owned);
}

static void call_done(struct nk_call *call, enum nk_err err, const char *text,
                      struct nk_bytes response)
{
    struct owned_call *owned = NK_CONTAINER_OF(call, struct owned_call, call);
    struct task *task = owned->task;
    if (task != NULL && err == NK_OK) {
        nk_buf_clear(&task->response);
        nk_buf_append(&task->response, response);
        if (task->on_response != NULL) {
            task->on_response(task, response);
        }
    } else if (task != NULL && task->err == NK_OK) {
        task->err = err;
        nk_text_printf(&task->reason, "shard %u%s%s: %s", call->shard,
                       call->callee == NK_CALLEE_LEADER ? "" : " on ",
                       call->callee == NK_CALLEE_LEADER ? "" : call->node_id, text);
    }
    free_call(owned);
}

static struct owned_call *begin_call(struct job *job, struct nk_call call,
                                     const ProtobufCMessage *request)
{
    struct owned_call *owned = nk_alloc_zero(1, sizeof *owned);
    nk_list_init(&owned->link);
    nk_pack(request, &owned->request);
    owned->call = call;
    owned->call.request = nk_buf_bytes(&owned->request);
    owned->call.done = call_done;
    nk_call_begin(job->admin->calls, &owned->call);
    return owned;
}

void task_call(struct task *task, struct nk_call call, const ProtobufCMessage *request,
               task_function *next)
{
    struct owned_call *owned = begin_call(task->job, call, request);
    owned->task = task;
    nk_list_append(&task->calls, &owned->link);
    task->next = next;
}

void job_notify_shardhost(struct job *job, const char *node_id, uint32_t shard,
                          Norikv__Internal__V1__ShardOp op, const ProtobufCMessage *request)
{
    struct nk_call call = {
        .callee = NK_CALLEE_SHARDHOST, .shard = shard, .op = op, .timeout_us = NOTIFY_TIMEOUT_US};
    (void)snprintf(call.node_id, sizeof call.node_id, "%s", node_id);
    (void)begin_call(job, call, request);
}

void *task_response(struct task *task, const ProtobufCMessageDescriptor *type)
{
    nk_arena_reset(&task->arena);
    void *response = nk_unpack(type, nk_buf_bytes(&task->response), &task->arena);
    if (response == NULL) {
        job_fail(task->job, "failed to decode the %s from a shardhost", type->short_name);
    }
    return response;
}

void task_read_point(struct task *task, uint32_t shard,
                     const Norikv__Internal__V1__ReadPointRequest *options, task_function *next)
{
    static const Norikv__Internal__V1__ReadPointRequest defaults =
        NORIKV__INTERNAL__V1__READ_POINT_REQUEST__INIT;
    struct nk_call call = {.callee = NK_CALLEE_LEADER,
                           .shard = shard,
                           .op = SHARD_OP(READ_POINT),
                           .timeout_us = JOB_CALL_TIMEOUT_US};
    task_call(task, call, options != NULL ? &options->base : &defaults.base, next);
}

/* ---- Worker calls and pauses ---- */

static void run_on_worker(struct nk_job *worker_job)
{
    struct task *task = NK_CONTAINER_OF(worker_job, struct task, worker_job);
    task->run(task);
}

static void finish_worker_job(struct nk_job *worker_job)
{
    struct task *task = NK_CONTAINER_OF(worker_job, struct task, worker_job);
    task->job->worker_count--;
    task->worker_submitted = false;
    task->run = NULL;
}

void task_run_on_worker(struct task *task, task_function *run, task_function *next)
{
    task->run = run;
    task->next = next;
}

void task_save(struct task *task, task_function *next)
{
    job_save(task->job);
    task_await_record(task, task->job->admin->state, task->job->ticket, next);
}

void task_await_record(struct task *task, const struct system_record *record, uint64_t ticket,
                       task_function *next)
{
    task->record = record;
    task->ticket = ticket;
    task->next = next;
}

void task_load_users(struct task *task, task_function *next)
{
    struct system_record *users = task->job->admin->users;
    task_await_record(task, users, system_record_refresh(users), next);
}

void task_pause(struct task *task, uint64_t pause_us, task_function *next)
{
    task->wake_us = admin_now_us(task->job->admin) + pause_us;
    task->next = next;
}

void task_pace(struct task *task, uint64_t bytes, task_function *next)
{
    struct job *job = task->job;
    uint64_t limit = job->admin->config->backup.rate_limit_bytes_per_s;
    task->next = next;
    if (limit > 0) {
        task->wake_us = nk_max_u64(job->paced_until_us, admin_now_us(job->admin));
        job->paced_until_us =
            task->wake_us + nk_max_u64(bytes, PACE_BYTES_MIN) * NK_US_PER_SEC / limit;
    }
}

/* ---- Outcomes ---- */

static void set_formatted_message(struct job *job, const char *format, va_list arguments)
{
    char text[ADMIN_TEXT_SIZE];
    (void)vsnprintf(text, sizeof text, format, arguments);
    message_set_text(&job->operation->message, text);
}

void job_set_message(struct job *job, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    set_formatted_message(job, format, arguments);
    va_end(arguments);
}

void job_fail(struct job *job, const char *format, ...)
{
    if (!job->halting && !job->record->failed) {
        va_list arguments;
        va_start(arguments, format);
        set_formatted_message(job, format, arguments);
        va_end(arguments);
    }
    job->halting = true;
}

void job_skip_remaining_steps(struct job *job)
{
    job->skip_remaining_steps = true;
}

bool task_succeeded(struct task *task)
{
    if (task->err != NK_OK) {
        job_fail(task->job, "%s", task->reason.data);
    }
    return task->err == NK_OK;
}

void task_finish(struct task *task)
{
    (void)task_succeeded(task);
}

void job_format_shards(const uint32_t *shards, size_t count, struct nk_text *out)
{
    for (size_t i = 0; i < count && i < LISTED_MAX; i++) {
        const char *prefix = i > 0 ? ", " : count > 1 ? "shards " : "shard ";
        nk_text_printf(out, "%s%u", prefix, shards[i]);
    }
    if (count > LISTED_MAX) {
        nk_text_printf(out, " and %zu more", count - LISTED_MAX);
    }
}

void job_save(struct job *job)
{
    if (!job_is_attached(job)) {
        return;
    }
    Norikv__Internal__V1__JobRecord **slot = admin_state_find_job(job->admin, job->operation->id);
    bool cancelled = (*slot)->cancelled;
    if (job->record->stage > (*slot)->stage || job->record->shards_done > (*slot)->shards_done) {
        job->record->crashes = 0;
    }
    message_free(*slot);
    *slot = message_copy(&job->record->base);
    (*slot)->cancelled = cancelled;

    /* The retry state applies only to this process, so it must not be persisted in the admin
     * state. */
    message_set_text(&(*slot)->operation->retry_reason, "");
    job->ticket = system_record_save(job->admin->state);
}

/* ---- Tasks ---- */

static void begin_task(struct job *job)
{
    struct task *task = nk_alloc_zero(1, sizeof *task + job->kind->task_state_size);
    task->job = job;
    task->index = job->next_index++;
    task->state = task + 1;
    task->worker_job = (struct nk_job){.run = run_on_worker, .done = finish_worker_job};
    task->next = job->step->begin;
    nk_text_init(&task->reason, task->reason_memory, sizeof task->reason_memory);
    nk_arena_init(&task->arena, 4 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    nk_list_init(&task->calls);
    nk_list_append(&job->tasks, &task->link);
    job->task_count++;
}

static void free_task(struct task *task)
{
    struct job *job = task->job;
    NK_ASSERT(!task->worker_submitted);
    NK_LIST_FOR_EACH_SAFE (struct owned_call, owned, &task->calls, link) {
        nk_call_cancel(&owned->call);
        free_call(owned);
    }
    if (job->kind->release_task != NULL) {
        job->kind->release_task(task);
    }
    nk_buf_deinit(&task->response);
    nk_arena_deinit(&task->arena);
    nk_list_remove(&task->link);
    job->task_count--;
    nk_free(task);
}

/* Runs the task until it has to wait. Returns true if it has finished. */
static bool advance_task(struct task *task, uint64_t *next_us)
{
    struct job *job = task->job;
    struct admin *admin = job->admin;
    uint64_t now_us = admin_now_us(admin);
    while (!job->halting && task->next != NULL && task->run == NULL &&
           nk_list_empty(&task->calls) && now_us >= task->wake_us &&
           (task->record == NULL || system_record_is_complete(task->record, task->ticket))) {
        task_function *next = task->next;
        task->next = NULL;
        next(task);
        task->err = NK_OK;
        nk_text_init(&task->reason, task->reason_memory, sizeof task->reason_memory);
    }
    if (!job->halting && task->run != NULL && !task->worker_submitted) {
        task->worker_submitted =
            nk_worker_submit(&admin->env->worker, NK_LANE_BACKGROUND, &task->worker_job) == NK_OK;
        job->worker_count += task->worker_submitted;
        task->wake_us = task->worker_submitted ? 0 : now_us + 10 * NK_US_PER_MS;
    }
    if (task->wake_us > now_us) {
        *next_us = nk_min_u64(*next_us, task->wake_us);
    }
    return !task->worker_submitted && (job->halting || task->next == NULL);
}

/* Returns the number of tasks that the current step may run at a time. Each task holds its own
 * buffers, so the number shrinks with the memory for backups. */
static size_t parallel_tasks(const struct job *job)
{
    uint64_t bytes = job->admin->config->memory.backup_bytes;
    return nk_max_size(job->step->parallel * bytes / NK_ADMIN_BACKUP_BYTES_MAX, 1);
}

/* Starts and advances the tasks of the current step. Returns true if all have finished. */
static bool run_tasks(struct job *job, uint64_t *next_us)
{
    Norikv__V1__Operation *operation = job->operation;
    bool again = true;
    while (again) {
        while (!job->halting && job->next_index < operation->total &&
               job->task_count < parallel_tasks(job)) {
            begin_task(job);
        }
        again = false;
        /* The analyzer does not see that a task is unlinked before it is freed. */
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc) */
        NK_LIST_FOR_EACH_SAFE (struct task, task, &job->tasks, link) {
            bool was_halting = job->halting;
            if (advance_task(task, next_us)) {
                operation->done += !job->halting;
                free_task(task);
                again = true;
            }
            again |= job->halting != was_halting;
        }
    }
    return job->task_count == 0;
}

/* ---- Steps ---- */

static const struct step no_steps[] = {{0}};

static void switch_to_cleanup(struct job *job)
{
    job->step = job->kind->cleanup != NULL ? job->kind->cleanup : no_steps;
}

static bool is_process_running(const struct admin *admin, uint64_t incarnation)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(admin->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->incarnation == incarnation && member->state != NK_MEMBER_FAILED) {
            return true;
        }
    }
    return false;
}

/* Counts a crash if the previous admin process exited without suspending the operation, and fails
 * the operation after too many crashes. The count is saved before the first step runs.
 *
 * The cleanup is skipped once the final stage has begun, because it would delete a published
 * backup, possibly after the retention policy has already deleted the older backups. */
static void break_crash_loop(struct job *job)
{
    Norikv__Internal__V1__JobRecord *entry = job->record;
    const struct job_type *kind = job->kind;
    entry->crashes += entry->runner != 0 && !is_process_running(job->admin, entry->runner);
    entry->runner = job->admin->context->incarnation;
    bool in_final_stage = kind->final_stage != 0 && entry->stage >= kind->final_stage;
    if (entry->crashes < CRASHES_MAX || (kind->must_finish && (in_final_stage || entry->failed))) {
        return;
    }
    if (!entry->failed) {
        job_set_message(job,
                        "the admin process crashed %u times while running this operation; check "
                        "its log and memory limit on %s",
                        entry->crashes, job->operation->node_id);
        entry->failed = true;
        switch_to_cleanup(job);
    }
    if (in_final_stage || entry->crashes >= CRASHES_MAX + CLEANUP_CRASHES_MAX) {
        job->step = no_steps;
    }
}

struct job *job_start(struct admin *admin, const struct job_type *kind,
                      const Norikv__Internal__V1__JobRecord *entry)
{
    struct job *job = nk_alloc_zero(1, sizeof *job + kind->state_size);
    job->admin = admin;
    job->kind = kind;
    job->record = message_copy(&entry->base);
    job->operation = job->record->operation;
    job->state = job + 1;
    job->epoch = system_record_epoch(admin->state);
    job->step = kind->steps;
    if (entry->failed) {
        switch_to_cleanup(job);
    }
    break_crash_loop(job);
    nk_list_init(&job->tasks);
    job->operation->state = STATE(RUNNING);
    job->record->stage = (uint32_t)nk_max_u64(entry->stage, 1);
    message_set_text(&job->operation->node_id, admin->config->node_id);

    /* This write fences any admin process that is still running the operation. */
    job_save(job);
    return job;
}

bool job_is_attached(const struct job *job)
{
    return job != NULL && job->epoch == system_record_epoch(job->admin->state);
}

bool job_uses_worker(const struct job *job)
{
    return job != NULL && job->worker_count > 0;
}

void job_detach(struct job *job)
{
    /* A loaded admin state never has epoch 0. */
    job->epoch = 0;
}

void job_free(struct job **job)
{
    if (*job == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct task, task, &(*job)->tasks, link) {
        free_task(task);
    }
    if ((*job)->kind->release != NULL) {
        (*job)->kind->release(*job);
    }
    message_free((*job)->record);
    nk_free(*job);
    *job = NULL;
}

static void check_cancellation(struct job *job)
{
    Norikv__Internal__V1__JobRecord *entry = job->record;
    uint32_t final_stage = job->kind->final_stage;
    if ((*admin_state_find_job(job->admin, job->operation->id))->cancelled && !job->halting &&
        !entry->failed && (final_stage == 0 || entry->stage < final_stage)) {
        entry->aborted = true;
        job_fail(job, JOB_CANCELED_TEXT);
    }
}

/* Starts the current step. Returns false if the stage has not been saved yet. */
static bool begin_step(struct job *job)
{
    const struct step *step = job->step;
    Norikv__Internal__V1__JobRecord *entry = job->record;
    if (step->stage > entry->stage) {
        entry->stage = step->stage;
        job_save(job);
    }
    if (!system_record_is_complete(job->admin->state, job->ticket)) {
        return false;
    }
    message_set_text(&job->operation->step, step->name);
    job->operation->done = 0;
    job->operation->total = step->count != NULL ? step->count(job) : 1;
    job->next_index = 0;
    job->step_begun = true;
    return true;
}

static void end_step(struct job *job)
{
    if (!job->halting && job->step->end != NULL) {
        job->step->end(job);
    }
    if (job->halting && !job->record->failed) {
        job->record->failed = true;
        job_save(job);
        switch_to_cleanup(job);
    } else {
        job->step = job->skip_remaining_steps ? no_steps : job->step + 1;
    }
    job->halting = false;
    job->step_begun = false;
}

bool job_tick(struct job *job, uint64_t *next_us)
{
    struct admin *admin = job->admin;
    if (!job_is_attached(job)) {
        job->halting = true;
        return run_tasks(job, next_us);
    }
    if (job->kind->each_second != NULL && admin_now_us(admin) >= job->next_second_us) {
        job->next_second_us = admin_now_us(admin) + NK_US_PER_SEC;
        job->kind->each_second(job);
    }
    while (job->step->name != NULL) {
        check_cancellation(job);
        if (job->step->stage != 0 && job->step->stage < job->record->stage) {
            job->step++;
            continue;
        }
        if (!job->step_begun && !job->halting && !begin_step(job)) {
            return false;
        }
        if (!run_tasks(job, next_us)) {
            return false;
        }
        end_step(job);
    }
    return true;
}
