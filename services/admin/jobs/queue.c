#include "services/admin/jobs/queue.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"

#define UNFINISHED_MAX        ((size_t)16)
#define FINISHED_MAX          ((size_t)64)

/* Finished operations are pruned early if the admin state exceeds this size. */
#define RECORD_BYTES_MAX      ((size_t)(256 * NK_KIB))

/* How long to wait before starting an operation after another admin process has taken one over. The
 * delay doubles with each takeover, so that one of two competing processes can finish. */
#define TAKEOVER_DELAY_US_MIN NK_US_PER_SEC
#define TAKEOVER_DELAY_US_MAX (16 * NK_US_PER_SEC)

typedef Norikv__Internal__V1__JobRecord job_record;

struct job_queue {
    const struct job_type *const *types;
    const struct job_queue_hooks *hooks;

    /* The running operation at the head of the queue, or NULL. */
    struct job *job;

    /* A flush or compaction that runs ahead of `job` while `job` is waiting for the backup target,
     * or NULL. */
    struct job *overtaking_job;

    /* No operation starts before this time. */
    uint64_t next_start_us;

    /* The number of takeovers since this process last finished an operation. */
    uint32_t takeover_count;

    struct nk_counter done[JOB_KIND_COUNT];
    struct nk_counter failed[JOB_KIND_COUNT];
};

static const char *const kind_names[JOB_KIND_COUNT] = {
    [KIND(BACKUP)] = "backup",   [KIND(VERIFY)] = "verify", [KIND(DELETE)] = "delete",
    [KIND(RESTORE)] = "restore", [KIND(FLUSH)] = "flush",   [KIND(COMPACT)] = "compact",
};

struct job_queue *job_queue_new(struct admin *admin,
                                const struct job_type *const types[JOB_KIND_COUNT],
                                const struct job_queue_hooks *hooks)
{
    struct job_queue *queue = nk_alloc_zero(1, sizeof *queue);
    queue->types = types;
    queue->hooks = hooks;
    for (int kind = KIND(BACKUP); kind < JOB_KIND_COUNT; kind++) {
        struct nk_metric metric = {
            .name = "admin_operations_total",
            .help = "Total number of operations that this process has finished.",
            .labels = {{"operation", kind_names[kind]}, {"result", "done"}},
        };
        (void)nk_registry_add_counter(admin->context->metrics, &metric, &queue->done[kind]);
        metric.labels[1].value = "failed";
        (void)nk_registry_add_counter(admin->context->metrics, &metric, &queue->failed[kind]);
    }
    return queue;
}

void job_queue_free(struct job_queue **queue)
{
    if (*queue != NULL) {
        job_free(&(*queue)->job);
        job_free(&(*queue)->overtaking_job);
        nk_free(*queue);
        *queue = NULL;
    }
}

bool job_queue_uses_worker(const struct job_queue *queue)
{
    return job_uses_worker(queue->job) || job_uses_worker(queue->overtaking_job);
}

/* Returns the index of the first unfinished operation, and counts all unfinished operations. */
static size_t find_first_unfinished(const Norikv__Internal__V1__AdminState *record,
                                    size_t *out_count)
{
    size_t first = record->n_jobs;
    *out_count = 0;
    for (size_t i = record->n_jobs; i-- > 0;) {
        if (!operation_is_finished(record->jobs[i]->operation)) {
            first = i;
            ++*out_count;
        }
    }
    return first;
}

job_record *job_queue_add(struct admin *admin, Norikv__V1__Operation__Kind kind, uint64_t token)
{
    Norikv__Internal__V1__AdminState *record = admin_state(admin);
    size_t unfinished_count;
    (void)find_first_unfinished(record, &unfinished_count);
    if (unfinished_count >= UNFINISHED_MAX) {
        return NULL;
    }
    for (size_t i = 0; i < record->n_jobs;) {
        if (operation_is_finished(record->jobs[i]->operation) &&
            (record->n_jobs - unfinished_count >= FINISHED_MAX ||
             protobuf_c_message_get_packed_size(&record->base) > RECORD_BYTES_MAX)) {
            message_remove(&record->jobs, &record->n_jobs, i);
        } else {
            i++;
        }
    }
    Norikv__V1__Operation operation = NORIKV__V1__OPERATION__INIT;
    operation.id = ++record->operation_last;
    operation.kind = kind;
    operation.state = STATE(WAITING);
    operation.created_ms = nk_wall_ms(&admin->env->clock);
    job_record entry = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    entry.operation = &operation;
    entry.token = token;
    message_append(&record->jobs, &record->n_jobs, message_copy(&entry.base));
    job_record *added = record->jobs[record->n_jobs - 1];
    admin->queue->hooks->added(admin, added->operation);
    (void)system_record_save(admin->state);
    return added;
}

Norikv__V1__Operation *job_queue_progress(const struct admin *admin, const job_record *entry)
{
    const struct job *running[] = {admin->queue->job, admin->queue->overtaking_job};
    for (size_t i = 0; i < NK_COUNT_OF(running); i++) {
        if (job_is_attached(running[i]) && running[i]->operation->id == entry->operation->id) {
            return running[i]->operation;
        }
    }
    return entry->operation;
}

static void set_final_state(struct admin *admin, Norikv__V1__Operation *operation,
                            Norikv__V1__Operation__State state)
{
    operation->state = state;
    operation->ended_ms = nk_wall_ms(&admin->env->clock);
    operation->done = 0;
    operation->total = 0;
    message_set_text(&operation->step, "");
}

void job_queue_cancel(struct admin *admin, job_record *entry)
{
    if (operation_is_finished(entry->operation) || entry->cancelled) {
        return;
    }
    entry->cancelled = true;
    if (entry->operation->state == STATE(WAITING)) {
        set_final_state(admin, entry->operation, STATE(CANCELLED));
        message_set_text(&entry->operation->message, JOB_CANCELED_TEXT);
    }
    (void)system_record_save(admin->state);
}

static void finish_job(struct admin *admin, struct job *job)
{
    Norikv__V1__Operation *operation = job->operation;

    set_final_state(admin, operation,
                    !job->record->failed   ? STATE(DONE)
                    : job->record->aborted ? STATE(CANCELLED)
                                           : STATE(FAILED));
    admin->queue->hooks->finishing(admin, job);
    job_save(job);
    bool failed = operation->state == STATE(FAILED);
    nk_counter_add(&admin->queue->done[operation->kind], !job->record->failed);
    nk_counter_add(&admin->queue->failed[operation->kind], failed);
    NK_LOG_AT(&admin->env->log, failed || operation->warning[0] != '\0' ? NK_LOG_WARN : NK_LOG_INFO,
              "admin.operations", failed ? "operation failed" : "operation finished",
              NK_LOG_NUMBER("id", operation->id), NK_LOG_TEXT("kind", kind_names[operation->kind]),
              NK_LOG_TEXT("backup_id", operation->backup_id),
              NK_LOG_TEXT("message", operation->message),
              NK_LOG_TEXT("warning", operation->warning));
    admin->queue->hooks->finished(admin, job);
}

/* Returns NULL if the operation was created by a newer release. An admin process of that release
 * will resume the operation. */
static const struct job_type *find_job_type(const struct admin *admin,
                                            const Norikv__V1__Operation *operation)
{
    bool known = operation->kind > 0 && operation->kind < JOB_KIND_COUNT;
    return known ? admin->queue->types[operation->kind] : NULL;
}

static struct job *start_operation(struct admin *admin, const job_record *entry)
{
    const Norikv__V1__Operation *operation = entry->operation;
    nk_log_info(&admin->env->log, "admin.operations",
                operation->state == STATE(WAITING) ? "operation started" : "operation resumed",
                NK_LOG_NUMBER("id", operation->id),
                NK_LOG_TEXT("kind", kind_names[operation->kind]),
                NK_LOG_TEXT("backup_id", operation->backup_id));
    return job_start(admin, find_job_type(admin, operation), entry);
}

static void start_next_job(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(admin);
    size_t unfinished_count;
    size_t first = find_first_unfinished(record, &unfinished_count);
    if (unfinished_count > 0 && find_job_type(admin, record->jobs[first]->operation) != NULL) {
        admin->queue->hooks->starting(admin);
        admin->queue->job = start_operation(admin, record->jobs[first]);
    }
}

/* Starts the first queued operation that does not need the target. Operations that use the target
 * must run in order, because a sweep relies on that (backup/archive/FORMAT.md). */
static void start_overtaking_job(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(admin);
    for (size_t i = 0; i < record->n_jobs && admin->queue->overtaking_job == NULL; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        const struct job_type *kind = find_job_type(admin, operation);
        if (!operation_is_finished(operation) && kind != NULL && kind->ignores_target) {
            admin->queue->overtaking_job = start_operation(admin, record->jobs[i]);
        }
    }
}

/* Advances *job. When the operation has finished, records its result and sets *job to NULL. */
static void advance_job(struct admin *admin, struct job **job, uint64_t *next_us)
{
    if (*job == NULL || !job_tick(*job, next_us)) {
        return;
    }
    if (job_is_attached(*job)) {
        finish_job(admin, *job);
        admin->queue->takeover_count = 0;
    } else {
        uint64_t delay_us = nk_backoff(TAKEOVER_DELAY_US_MIN, TAKEOVER_DELAY_US_MAX,
                                       admin->queue->takeover_count++);
        admin->queue->next_start_us =
            nk_max_u64(admin->queue->next_start_us, admin_now_us(admin) + delay_us);
    }
    job_free(job);
}

uint64_t job_queue_tick(struct admin *admin)
{
    uint64_t next_us = UINT64_MAX;
    advance_job(admin, &admin->queue->job, &next_us);
    advance_job(admin, &admin->queue->overtaking_job, &next_us);
    bool blocked =
        admin->queue->job != NULL && admin->queue->hooks->poll_blocked(admin, admin->queue->job);
    if (admin_state(admin) == NULL || admin_now_us(admin) < admin->queue->next_start_us ||
        admin->queue->overtaking_job != NULL) {
        return next_us;
    }
    if (admin->queue->job == NULL) {
        start_next_job(admin);
    } else if (blocked) {
        start_overtaking_job(admin);
    }
    return next_us;
}

uint64_t job_queue_suspend(struct admin *admin)
{
    uint64_t ticket = 0;
    struct job *running[] = {admin->queue->job, admin->queue->overtaking_job};
    for (size_t i = 0; i < NK_COUNT_OF(running); i++) {
        if (job_is_attached(running[i])) {
            (*admin_state_find_job(admin, running[i]->operation->id))->runner = 0;
            ticket = system_record_save(admin->state);
            job_detach(running[i]);
        }
    }
    admin->queue->next_start_us = UINT64_MAX;
    return ticket;
}
