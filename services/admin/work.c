#include "services/admin/work.h"

#include <stdarg.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/service/cluster_registry.h"
#include "proto/norikv/v1/kv.pb-c.h"

#define TELL_US             (2 * NK_US_PER_SEC)
#define PACE_BYTES_MIN      (256 * NK_KIB) /* a small object costs syncs or a round trip, too */
#define LISTED_MAX          ((size_t)12)

/* An operation fails after this many crashes without progress. Its cleanup is skipped after further
 * crashes, because the cleanup may be their cause. */
#define CRASHES_MAX         5U
#define CLEANUP_CRASHES_MAX 2U

/* A call of a task, or one for which nothing waits. */
struct owned_call {
    struct nk_call call;
    struct task *task;   /* NULL: none */
    struct nk_list link; /* task->calls */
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
        nk_text_add(&task->reason, "shard ");
        nk_text_add_u64(&task->reason, call->shard);
        nk_text_add(&task->reason, call->callee == NK_CALLEE_LEADER ? "" : " on ");
        nk_text_add(&task->reason, call->callee == NK_CALLEE_LEADER ? "" : call->node_id);
        nk_text_add(&task->reason, ": ");
        nk_text_add(&task->reason, text);
    }
    free_call(owned);
}

static struct owned_call *begin_call(struct work *work, struct nk_call call,
                                     const ProtobufCMessage *request)
{
    struct owned_call *owned = nk_alloc_zero(1, sizeof *owned);
    nk_list_init(&owned->link);
    nk_pack(request, &owned->request);
    owned->call = call;
    owned->call.request = nk_buf_bytes(&owned->request);
    owned->call.done = call_done;
    nk_call_begin(work->admin->calls, &owned->call);
    return owned;
}

void task_call(struct task *task, struct nk_call call, const ProtobufCMessage *request,
               task_function *next)
{
    struct owned_call *owned = begin_call(task->work, call, request);
    owned->task = task;
    nk_list_append(&task->calls, &owned->link);
    task->next = next;
}

void work_tell(struct work *work, const char *node_id, uint32_t shard,
               Norikv__Internal__V1__ShardOp op, const ProtobufCMessage *request)
{
    struct nk_call call = {
        .callee = NK_CALLEE_SHARDHOST, .shard = shard, .op = op, .patience_us = TELL_US};
    (void)snprintf(call.node_id, sizeof call.node_id, "%s", node_id);
    (void)begin_call(work, call, request);
}

void *task_response(struct task *task, const ProtobufCMessageDescriptor *type)
{
    nk_arena_reset(&task->arena);
    void *response = nk_unpack(type, nk_buf_bytes(&task->response), &task->arena);
    if (response == NULL) {
        work_fail(task->work, "a shardhost answers with what is no %s", type->short_name);
    }
    return response;
}

static struct nk_call to_leader(uint32_t shard, Norikv__Internal__V1__ShardOp op)
{
    return (struct nk_call){
        .callee = NK_CALLEE_LEADER, .shard = shard, .op = op, .patience_us = WORK_PATIENCE_US};
}

static void ask_read_point(struct task *task)
{
    Norikv__Internal__V1__ReadPointRequest request = NORIKV__INTERNAL__V1__READ_POINT_REQUEST__INIT;
    request.find_keys = task->read_point.find_keys;
    task_call(task, to_leader(task->read_point.shard, SHARD_OP(READ_POINT)), &request.base,
              task->read_point.next);
}

static void get_system_key(struct task *task, char *key, task_function *next)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)key};
    task_call(task, to_leader(task->work->admin->identity.total_shards, SHARD_OP(GET)), &get.base,
              next);
}

/* A missing key results in an empty GetResponse. */
static bool key_was_found(const struct task *task)
{
    return task->err == NK_OK && task->response.size > 0;
}

/* A group's first configuration is committed before any of its replicas exists, either as a key of
 * its own or in the cluster registry. If the system shard has neither, the shard has no group and
 * has never been written. */
static void handle_registry(struct task *task)
{
    if (key_was_found(task)) {
        ask_read_point(task);
        return;
    }
    if (task->err == NK_OK) {
        Norikv__Internal__V1__ReadPoint point = NORIKV__INTERNAL__V1__READ_POINT__INIT;
        point.never_written = true;
        nk_pack(&point.base, &task->response);
    }
    task->read_point.next(task);
}

static void handle_first_configuration(struct task *task)
{
    if (key_was_found(task)) {
        ask_read_point(task);
    } else if (task->err == NK_OK) {
        char key[] = "registry";
        get_system_key(task, key, handle_registry);
    } else {
        task->read_point.next(task);
    }
}

/* Before version 0.6.0, a shard may have no group, and a request would create one. The gossiped
 * version may be unknown or out of date, so the system shard decides whether that is the case. */
void task_read_point(struct task *task, uint32_t shard, bool find_keys, task_function *next)
{
    const struct nk_cluster *cluster = nk_member_cluster(task->work->admin->member);
    task->read_point.shard = shard;
    task->read_point.find_keys = find_keys;
    task->read_point.next = next;
    if (nk_cluster_version(cluster) >= NK_REGISTRY_SINCE_VERSION ||
        shard == task->work->admin->identity.total_shards) {
        ask_read_point(task);
        return;
    }
    char key[24];
    (void)snprintf(key, sizeof key, "shard/%05u", shard);
    get_system_key(task, key, handle_first_configuration);
}

/* ---- Jobs and pauses ---- */

static void job_run(struct nk_job *job)
{
    struct task *task = NK_CONTAINER_OF(job, struct task, job);
    task->run(task);
}

static void job_done(struct nk_job *job)
{
    struct task *task = NK_CONTAINER_OF(job, struct task, job);
    task->work->admin->jobs_running--;
    task->job_submitted = false;
    task->run = NULL;
}

void task_job(struct task *task, task_function *run, task_function *next)
{
    task->run = run;
    task->next = next;
}

void task_save(struct task *task, task_function *next)
{
    work_save(task->work);
    task->ticket = task->work->ticket;
    task->next = next;
}

void task_pause(struct task *task, uint64_t pause_us, task_function *next)
{
    task->wake_us = admin_now_us(task->work->admin) + pause_us;
    task->next = next;
}

void task_pace(struct task *task, uint64_t bytes, task_function *next)
{
    struct work *work = task->work;
    uint64_t limit = work->admin->config->backup.rate_limit_bytes_per_s;
    task->next = next;
    if (limit > 0) {
        task->wake_us = nk_max_u64(work->paced_until_us, admin_now_us(work->admin));
        work->paced_until_us =
            task->wake_us + nk_max_u64(bytes, PACE_BYTES_MIN) * NK_US_PER_SEC / limit;
    }
}

/* ---- Outcomes ---- */

static void say(struct work *work, const char *format, va_list arguments)
{
    char text[ADMIN_TEXT_SIZE];
    (void)vsnprintf(text, sizeof text, format, arguments);
    message_set_text(&work->operation->message, text);
}

void work_say(struct work *work, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    say(work, format, arguments);
    va_end(arguments);
}

void work_fail(struct work *work, const char *format, ...)
{
    if (!work->halting && !work->order->failed) {
        va_list arguments;
        va_start(arguments, format);
        say(work, format, arguments);
        va_end(arguments);
    }
    work->halting = true;
}

void work_skip_remaining_steps(struct work *work)
{
    work->skip_remaining_steps = true;
}

bool task_succeeded(struct task *task)
{
    if (task->err != NK_OK) {
        work_fail(task->work, "%s", task->reason.data);
    }
    return task->err == NK_OK;
}

void task_end(struct task *task)
{
    (void)task_succeeded(task);
}

void work_list_shards(const uint32_t *shards, size_t count, struct nk_text *out)
{
    for (size_t i = 0; i < count && i < LISTED_MAX; i++) {
        nk_text_add(out, i > 0 ? ", " : count > 1 ? "shards " : "shard ");
        nk_text_add_u64(out, shards[i]);
    }
    if (count > LISTED_MAX) {
        nk_text_add(out, " and ");
        nk_text_add_u64(out, count - LISTED_MAX);
        nk_text_add(out, " more");
    }
}

void work_save(struct work *work)
{
    struct journal *journal = &work->admin->journal;
    if (journal->epoch != work->epoch) {
        return;
    }
    Norikv__Internal__V1__Order **place = journal_find(journal, work->operation->id);
    bool cancelled = (*place)->cancelled;
    if (work->order->stage > (*place)->stage || work->order->shards_done > (*place)->shards_done) {
        work->order->crashes = 0;
    }
    message_free(*place);
    *place = message_copy(&work->order->base);
    (*place)->cancelled = cancelled;

    /* The retry state belongs to this process, and must not outlive it in the journal. */
    message_set_text(&(*place)->operation->retry_reason, "");
    work->ticket = journal_changed(journal);
}

/* ---- Tasks ---- */

static void begin_task(struct work *work)
{
    struct task *task = nk_alloc_zero(1, sizeof *task + work->kind->task_state_size);
    task->work = work;
    task->index = work->next_index++;
    task->state = task + 1;
    task->job = (struct nk_job){.run = job_run, .done = job_done};
    task->next = work->step->begin;
    nk_text_init(&task->reason, task->reason_memory, sizeof task->reason_memory);
    nk_arena_init(&task->arena, 4 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    nk_list_init(&task->calls);
    nk_list_append(&work->tasks, &task->link);
    work->task_count++;
}

static void free_task(struct task *task)
{
    struct work *work = task->work;
    NK_ASSERT(!task->job_submitted);
    while (!nk_list_empty(&task->calls)) {
        struct owned_call *owned = NK_CONTAINER_OF(task->calls.next, struct owned_call, link);
        nk_call_cancel(&owned->call);
        free_call(owned);
    }
    if (work->kind->release_task != NULL) {
        work->kind->release_task(task);
    }
    nk_buf_deinit(&task->response);
    nk_arena_deinit(&task->arena);
    nk_list_remove(&task->link);
    work->task_count--;
    nk_free(task);
}

/* Calls its functions until it has to wait.  True: it has ended. */
static bool advance(struct task *task, uint64_t *next_us)
{
    struct work *work = task->work;
    struct admin *admin = work->admin;
    uint64_t now_us = admin_now_us(admin);
    while (!work->halting && task->next != NULL && task->run == NULL &&
           nk_list_empty(&task->calls) && now_us >= task->wake_us &&
           journal_through(&admin->journal, task->ticket)) {
        task_function *next = task->next;
        task->next = NULL;
        next(task);
        task->err = NK_OK;
        nk_text_init(&task->reason, task->reason_memory, sizeof task->reason_memory);
    }
    if (!work->halting && task->run != NULL && !task->job_submitted) {
        task->job_submitted =
            nk_worker_submit(&admin->env->worker, NK_LANE_BACKGROUND, &task->job) == NK_OK;
        admin->jobs_running += task->job_submitted;
        task->wake_us = task->job_submitted ? 0 : now_us + 10 * NK_US_PER_MS;
    }
    if (task->wake_us > now_us) {
        *next_us = nk_min_u64(*next_us, task->wake_us);
    }
    return !task->job_submitted && (work->halting || task->next == NULL);
}

/* True: the step has ended. */
static bool run_tasks(struct work *work, uint64_t *next_us)
{
    Norikv__V1__Operation *operation = work->operation;
    bool again = true;
    while (again) {
        while (!work->halting && work->next_index < operation->total &&
               work->task_count < nk_max_size(work->step->parallel, 1)) {
            begin_task(work);
        }
        again = false;
        for (struct nk_list *at = work->tasks.next; at != &work->tasks;) {
            struct task *task = NK_CONTAINER_OF(at, struct task, link);
            at = at->next;
            bool was_halting = work->halting;
            if (advance(task, next_us)) {
                operation->done += !work->halting;
                free_task(task);
                again = true;
            }
            again |= work->halting != was_halting;
        }
    }
    return work->task_count == 0;
}

/* ---- Steps ---- */

static const struct step no_steps[] = {{0}};

static void turn_to_cleanup(struct work *work)
{
    work->step = work->kind->cleanup != NULL ? work->kind->cleanup : no_steps;
}

static bool is_process_running(const struct admin *admin, uint64_t incarnation)
{
    const struct nk_cluster *cluster = nk_member_cluster(admin->member);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->incarnation == incarnation && member->state != NK_MEMBER_FAILED) {
            return true;
        }
    }
    return false;
}

/* Counts a crash if the previous runner disappeared without suspending the operation, and fails the
 * operation after too many crashes. The count is saved before the first step runs.
 *
 * The cleanup does not run once the final stage has begun. It would delete a published backup,
 * possibly after retention has deleted the older ones. */
static void break_crash_loop(struct work *work)
{
    Norikv__Internal__V1__Order *order = work->order;
    const struct work_kind *kind = work->kind;
    order->crashes += order->runner != 0 && !is_process_running(work->admin, order->runner);
    order->runner = work->admin->context->incarnation;
    bool in_final_stage = kind->final_stage != 0 && order->stage >= kind->final_stage;
    if (order->crashes < CRASHES_MAX || (kind->must_finish && (in_final_stage || order->failed))) {
        return;
    }
    if (!order->failed) {
        work_say(work,
                 "the admin process crashed %u times while running this operation; check its log "
                 "and memory limit on %s",
                 order->crashes, work->operation->node_id);
        order->failed = true;
        turn_to_cleanup(work);
    }
    if (in_final_stage || order->crashes >= CRASHES_MAX + CLEANUP_CRASHES_MAX) {
        work->step = no_steps;
    }
}

struct work *work_begin(struct admin *admin, const struct work_kind *kind,
                        const Norikv__Internal__V1__Order *order)
{
    struct work *work = nk_alloc_zero(1, sizeof *work + kind->state_size);
    work->admin = admin;
    work->kind = kind;
    work->order = message_copy(&order->base);
    work->operation = work->order->operation;
    work->state = work + 1;
    work->epoch = admin->journal.epoch;
    work->step = kind->steps;
    if (order->failed) {
        turn_to_cleanup(work);
    }
    break_crash_loop(work);
    nk_list_init(&work->tasks);
    work->operation->state = STATE(RUNNING);
    work->order->stage = (uint32_t)nk_max_u64(order->stage, 1);
    message_set_text(&work->operation->node_id, admin->config->node_id);
    work_save(work); /* an admin process that still runs it cannot save any more */
    return work;
}

void work_detach(struct work *work)
{
    /* A journal that has a record never has epoch 0. */
    work->epoch = 0;
}

void work_free(struct work **work)
{
    if (*work == NULL) {
        return;
    }
    while (!nk_list_empty(&(*work)->tasks)) {
        free_task(NK_CONTAINER_OF((*work)->tasks.next, struct task, link));
    }
    if ((*work)->kind->release != NULL) {
        (*work)->kind->release(*work);
    }
    message_free((*work)->order);
    nk_free(*work);
    *work = NULL;
}

static void notice_cancellation(struct work *work)
{
    Norikv__Internal__V1__Order *order = work->order;
    uint32_t final_stage = work->kind->final_stage;
    if ((*journal_find(&work->admin->journal, work->operation->id))->cancelled && !work->halting &&
        !order->failed && (final_stage == 0 || order->stage < final_stage)) {
        work_fail(work, WORK_CANCELLED_TEXT);
    }
}

/* False: it waits for the journal. */
static bool begin_step(struct work *work)
{
    const struct step *step = work->step;
    Norikv__Internal__V1__Order *order = work->order;
    if (step->stage > order->stage) {
        order->stage = step->stage;
        work_save(work);
    }
    if (!journal_through(&work->admin->journal, work->ticket)) {
        return false;
    }
    message_set_text(&work->operation->step, step->name);
    work->operation->done = 0;
    work->operation->total = step->count != NULL ? step->count(work) : 1;
    work->next_index = 0;
    work->step_begun = true;
    return true;
}

static void end_step(struct work *work)
{
    if (!work->halting && work->step->end != NULL) {
        work->step->end(work);
    }
    if (work->halting && !work->order->failed) {
        work->order->failed = true;
        work_save(work);
        turn_to_cleanup(work);
    } else {
        work->step = work->skip_remaining_steps ? no_steps : work->step + 1;
    }
    work->halting = false;
    work->step_begun = false;
}

bool work_tick(struct work *work, uint64_t *next_us)
{
    struct admin *admin = work->admin;
    if (admin->journal.epoch != work->epoch) {
        work->halting = true;
        return run_tasks(work, next_us);
    }
    if (work->kind->each_second != NULL && admin_now_us(admin) >= work->second_us) {
        work->second_us = admin_now_us(admin) + NK_US_PER_SEC;
        work->kind->each_second(work);
    }
    while (work->step->name != NULL) {
        notice_cancellation(work);
        if (work->step->stage != 0 && work->step->stage < work->order->stage) {
            work->step++;
            continue;
        }
        if (!work->step_begun && !work->halting && !begin_step(work)) {
            return false;
        }
        if (!run_tasks(work, next_us)) {
            return false;
        }
        end_step(work);
    }
    return true;
}
