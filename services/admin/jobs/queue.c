#include "services/admin/jobs/queue.h"

#include <stdio.h>

#include "services/admin/backup/cron.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/backup/locations.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/schedules.h"

#define WAITING_MAX        ((size_t)16)
#define ENDED_MAX          ((size_t)64)
#define RECORD_BYTES_MAX   ((size_t)(256 * NK_KIB)) /* then fewer are kept that have ended */
#define YIELD_US           NK_US_PER_SEC /* to another admin process that has taken the operation */

/* The delay before a failed scheduled backup is retried. It doubles with each failure. */
#define RETRY_DELAY_MIN_MS (10 * NK_MS_PER_SEC)
#define RETRY_DELAY_MAX_MS (3600 * NK_MS_PER_SEC)

typedef Norikv__Internal__V1__JobRecord job_record;

static const struct {
    const char *name;
    const struct job_type *job;
} kinds[ADMIN_KIND_COUNT] = {
    [KIND(BACKUP)] = {"backup", &backup_job_type},
    [KIND(VERIFY)] = {"verify", &verify_job_type},
    [KIND(DELETE)] = {"delete", &delete_job_type},
    [KIND(RESTORE)] = {"restore", &restore_job_type},
    [KIND(FLUSH)] = {"flush", &maintenance_job_type},
    [KIND(COMPACT)] = {"compact", &maintenance_job_type},
};

const char *operations_kind_name(Norikv__V1__Operation__Kind kind)
{
    return kinds[kind].name;
}

/* The first one that has not ended; they end in their order, unless they are cancelled. */
static size_t first_open(const Norikv__Internal__V1__AdminState *record, size_t *out_count)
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
    Norikv__Internal__V1__AdminState *record = admin->journal.record;
    size_t open_count;
    (void)first_open(record, &open_count);
    if (open_count >= WAITING_MAX) {
        return NULL;
    }
    for (size_t i = 0; i < record->n_jobs;) {
        if (operation_is_finished(record->jobs[i]->operation) &&
            (record->n_jobs - open_count >= ENDED_MAX ||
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
    char id[ARCHIVE_NAME_SIZE];
    if (kind == KIND(BACKUP)) {
        struct archive archive = ownership_current_archive(admin);
        archive_backup_id(&archive, operation.created_ms, operation.id, id);
        operation.backup_id = id;
    }
    job_record order = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    order.operation = &operation;
    order.token = token;
    message_append(&record->jobs, &record->n_jobs, message_copy(&order.base));
    (void)journal_changed(&admin->journal);
    return record->jobs[record->n_jobs - 1];
}

/* Returns whether `work` is a running operation whose results this process may still record. */
static bool is_attached(const struct job *job)
{
    return job != NULL && job->epoch == job->admin->journal.epoch;
}

Norikv__V1__Operation *job_queue_progress(const struct admin *admin, const job_record *order)
{
    const struct job *running[] = {admin->job, admin->overtaking_job};
    for (size_t i = 0; i < NK_COUNT_OF(running); i++) {
        if (is_attached(running[i]) && running[i]->operation->id == order->operation->id) {
            return running[i]->operation;
        }
    }
    return order->operation;
}

static void set_ended(struct admin *admin, Norikv__V1__Operation *operation,
                      Norikv__V1__Operation__State state)
{
    operation->state = state;
    operation->ended_ms = nk_wall_ms(&admin->env->clock);
    operation->done = 0;
    operation->total = 0;
    message_set_text(&operation->step, "");
}

void job_queue_cancel(struct admin *admin, job_record *order)
{
    if (operation_is_finished(order->operation) || order->cancelled) {
        return;
    }
    order->cancelled = true;
    if (order->operation->state == STATE(WAITING)) {
        set_ended(admin, order->operation, STATE(CANCELLED));
        message_set_text(&order->operation->message, JOB_CANCELED_TEXT);
    }
    (void)journal_changed(&admin->journal);
}

/* Counts the schedule's operations that have failed since its last success. */
static size_t count_consecutive_failures(const Norikv__Internal__V1__AdminState *record,
                                         const char *schedule)
{
    size_t count = 0;
    for (size_t i = 0; i < record->n_jobs; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        if (strcmp(operation->schedule, schedule) == 0) {
            count =
                operation->state == STATE(DONE) ? 0 : count + (operation->state == STATE(FAILED));
        }
    }
    return count;
}

/* Moves the next run of a schedule forward after its backup has failed. The retry is an ordinary
 * run, so it survives a failover, and the regular times resume after it. */
static void schedule_retry(struct admin *admin, const char *name)
{
    Norikv__V1__Schedule *schedule = schedules_find(admin, name);
    if (schedule == NULL || schedule->paused) {
        return;
    }
    uint64_t delay_ms = RETRY_DELAY_MIN_MS;
    for (size_t i = count_consecutive_failures(admin->journal.record, name); i > 1; i--) {
        delay_ms = nk_min_u64(2 * delay_ms, RETRY_DELAY_MAX_MS);
    }
    uint64_t retry_ms = nk_wall_ms(&admin->env->clock) + delay_ms;
    if (retry_ms < schedule->next_ms) {
        schedule->next_ms = retry_ms;
        (void)journal_changed(&admin->journal);
        nk_log_info(&admin->env->log, "admin.operations", "scheduled backup will be retried",
                    NK_LOG_TEXT("schedule", name), NK_LOG_NUMBER("delay_ms", delay_ms));
    }
}

/* Records where a completed backup is stored. If an operation on an existing backup has failed,
 * adds the backup's location as a hint, because this process may be unable to see it. */
static void record_location(struct admin *admin, struct job *job)
{
    Norikv__V1__Operation *operation = job->operation;
    if (operation->kind == KIND(BACKUP) && operation->state == STATE(DONE)) {
        struct archive archive = ownership_current_archive(admin);
        locations_add(admin, job->order, archive.cluster_id);
        return;
    }
    const char *location = locations_find_foreign(admin, operation->backup_id);
    if (location != NULL && operation->state == STATE(FAILED) && operation->warning[0] == '\0') {
        char text[ADMIN_TEXT_SIZE];
        (void)snprintf(text, sizeof text, "the backup was written to %s", location);
        message_set_text(&operation->warning, text);
    }
}

static void end_work(struct admin *admin, struct job *job)
{
    Norikv__V1__Operation *operation = job->operation;
    bool cancelled =
        strncmp(operation->message, JOB_CANCELED_TEXT, sizeof JOB_CANCELED_TEXT - 1) == 0;
    set_ended(admin, operation,
              !job->order->failed ? STATE(DONE)
              : cancelled         ? STATE(CANCELLED)
                                  : STATE(FAILED));
    record_location(admin, job);
    job_save(job);
    bool failed = operation->state == STATE(FAILED);
    nk_counter_add(&admin->metrics.done[operation->kind], !job->order->failed);
    nk_counter_add(&admin->metrics.failed[operation->kind], failed);
    NK_LOG_AT(&admin->env->log, failed || operation->warning[0] != '\0' ? NK_LOG_WARN : NK_LOG_INFO,
              "admin.operations", failed ? "an operation has failed" : "an operation has ended",
              NK_LOG_NUMBER("id", operation->id), NK_LOG_TEXT("kind", kinds[operation->kind].name),
              NK_LOG_TEXT("backup_id", operation->backup_id),
              NK_LOG_TEXT("message", operation->message),
              NK_LOG_TEXT("warning", operation->warning));
    if (failed && operation->kind == KIND(BACKUP)) {
        schedule_retry(admin, operation->schedule);
    }
}

/* Returns NULL for an operation of a later release, whose admin process will resume it. */
static const struct job_type *kind_of(const Norikv__V1__Operation *operation)
{
    bool known = operation->kind > 0 && operation->kind < ADMIN_KIND_COUNT;
    return known ? kinds[operation->kind].job : NULL;
}

static struct job *start_operation(struct admin *admin, const job_record *order)
{
    const Norikv__V1__Operation *operation = order->operation;
    nk_log_info(&admin->env->log, "admin.operations",
                operation->state == STATE(WAITING) ? "an operation begins" : "an operation goes on",
                NK_LOG_NUMBER("id", operation->id),
                NK_LOG_TEXT("kind", kinds[operation->kind].name),
                NK_LOG_TEXT("backup_id", operation->backup_id));
    return job_start(admin, kind_of(operation), order);
}

static void begin_next(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin->journal.record;
    size_t open_count;
    size_t first = first_open(record, &open_count);
    if (open_count > 0 && kind_of(record->jobs[first]->operation) != NULL) {
        target_guard_reset(admin->guard, TARGET_CALLER_OPERATION);
        ownership_free(&admin->ownership);
        admin->ownership = ownership_new(admin);
        admin->job = start_operation(admin, record->jobs[first]);
    }
}

/* Starts the first queued operation that does not need the target. Operations that use the target
 * must run in order, because a sweep relies on that (archive/FORMAT.md). */
static void begin_overtaking(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin->journal.record;
    for (size_t i = 0; i < record->n_jobs && admin->overtaking_job == NULL; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        const struct job_type *kind = kind_of(operation);
        if (!operation_is_finished(operation) && kind != NULL && kind->ignores_target) {
            admin->overtaking_job = start_operation(admin, record->jobs[i]);
        }
    }
}

/* Shows whether the operation is waiting for the target, and returns true if it is. An operation
 * that was cancelled or taken over stops waiting within seconds. */
static bool track_target(struct admin *admin, struct job *job)
{
    if (!is_attached(job) || (*journal_find(&admin->journal, job->operation->id))->cancelled) {
        target_guard_expedite(admin->guard, TARGET_CALLER_OPERATION);
    }
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool retrying = target_guard_is_retrying(admin->guard, TARGET_CALLER_OPERATION, &reason);
    if (strcmp(job->operation->retry_reason, memory) != 0) {
        message_set_text(&job->operation->retry_reason, memory);
    }
    return retrying;
}

/* Advances *work. When the operation has ended, records its result and sets *work to NULL. */
static void advance_work(struct admin *admin, struct job **job, uint64_t *next_us)
{
    if (*job == NULL || !job_tick(*job, next_us)) {
        return;
    }
    if (is_attached(*job)) {
        end_work(admin, *job);
    } else {
        admin->next_start_us = nk_max_u64(admin->next_start_us, admin_now_us(admin) + YIELD_US);
    }
    job_free(job);
}

uint64_t job_queue_tick(struct admin *admin)
{
    uint64_t next_us = UINT64_MAX;
    advance_work(admin, &admin->job, &next_us);
    advance_work(admin, &admin->overtaking_job, &next_us);
    bool blocked = admin->job != NULL && track_target(admin, admin->job);
    if (admin->journal.record == NULL || admin_now_us(admin) < admin->next_start_us ||
        admin->overtaking_job != NULL) {
        return next_us;
    }
    if (admin->job == NULL) {
        begin_next(admin);
    } else if (blocked) {
        begin_overtaking(admin);
    }
    return next_us;
}

uint64_t job_queue_suspend(struct admin *admin)
{
    uint64_t ticket = 0;
    struct job *running[] = {admin->job, admin->overtaking_job};
    for (size_t i = 0; i < NK_COUNT_OF(running); i++) {
        if (is_attached(running[i])) {
            (*journal_find(&admin->journal, running[i]->operation->id))->runner = 0;
            ticket = journal_changed(&admin->journal);
            job_detach(running[i]);
        }
    }
    admin->next_start_us = UINT64_MAX;
    return ticket;
}

/* ---- Schedules ---- */

static bool has_open_operation(const Norikv__Internal__V1__AdminState *record, const char *name)
{
    for (size_t i = 0; i < record->n_jobs; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        if (!operation_is_finished(operation) && strcmp(operation->schedule, name) == 0) {
            return true;
        }
    }
    return false;
}

/* The operation and the next time are saved in one write, so no time is taken twice. */
static void look_at(struct admin *admin, Norikv__V1__Schedule *schedule, uint64_t wall_ms)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct cron cron;
    if (schedule->paused || !cron_parse(schedule->cron, &cron, &ignored)) {
        return;
    }
    uint64_t next_ms = cron_next_ms(&cron, wall_ms);
    if (next_ms + 3600 * NK_MS_PER_SEC < schedule->next_ms) { /* a clock was far ahead */
        schedule->next_ms = next_ms;
        (void)journal_changed(&admin->journal);
    }
    if (wall_ms < schedule->next_ms || has_open_operation(admin->journal.record, schedule->name)) {
        return;
    }
    Norikv__Internal__V1__JobRecord *order =
        job_queue_add(admin, schedule->verify ? KIND(VERIFY) : KIND(BACKUP), 0);
    if (order != NULL) {
        message_set_text(&order->operation->schedule, schedule->name);
        schedule->next_ms = next_ms;
    }
}

void schedules_enqueue_due(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin->journal.record;
    for (size_t i = 0; i < record->n_schedules; i++) {
        look_at(admin, record->schedules[i], nk_wall_ms(&admin->env->clock));
    }
}
