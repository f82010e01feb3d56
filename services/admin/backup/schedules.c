#include "services/admin/backup/schedules.h"

#include "services/admin/backup/cron.h"
#include "services/admin/jobs/queue.h"
#include "common/base/backoff.h"

#define SCHEDULES_MAX      ((size_t)16)
#define CRON_BYTES_MAX     ((size_t)512)

/* The delay before a failed scheduled backup is retried. It doubles with each failure. */
#define RETRY_DELAY_MIN_MS (10 * NK_MS_PER_SEC)
#define RETRY_DELAY_MAX_MS (3600 * NK_MS_PER_SEC)

Norikv__V1__Schedule *schedules_find(const struct admin *admin, const char *name)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(admin);
    for (size_t i = 0; i < record->n_schedules; i++) {
        if (strcmp(record->schedules[i]->name, name) == 0) {
            return record->schedules[i];
        }
    }
    return NULL;
}

void schedules_remove(struct admin *admin, const Norikv__V1__Schedule *schedule)
{
    Norikv__Internal__V1__AdminState *record = admin_state(admin);
    size_t at = 0;
    while (record->schedules[at] != schedule) {
        at++;
    }
    message_remove(&record->schedules, &record->n_schedules, at);
    (void)system_record_save(admin->state);
}

enum nk_err schedules_put(struct admin *admin, const Norikv__V1__Schedule *schedule,
                          struct nk_text *reason)
{
    Norikv__Internal__V1__AdminState *record = admin_state(admin);
    const Norikv__V1__Schedule *existing = schedules_find(admin, schedule->name);
    struct cron cron;
    if (!nk_cluster_node_id_valid(schedule->name)) {
        nk_text_add(reason, "a schedule name must consist of 1 to 64 letters, digits, dots, "
                            "underscores or hyphens");
        return NK_INVALID;
    }
    if (!cron_parse(strlen(schedule->cron) <= CRON_BYTES_MAX ? schedule->cron : "", &cron,
                    reason)) {
        return NK_INVALID;
    }
    if (schedule->verify && (schedule->keep_last | schedule->keep_daily | schedule->keep_weekly)) {
        nk_text_add(reason, "a verification schedule cannot have a retention policy");
        return NK_INVALID;
    }
    if (existing == NULL && record->n_schedules >= SCHEDULES_MAX) {
        nk_text_add(reason, "the limit of 16 schedules has been reached");
        return NK_CONFLICT;
    }
    Norikv__V1__Schedule stored = *schedule;
    stored.base.n_unknown_fields = 0;
    stored.retrying = false;
    stored.next_ms = schedule->paused ? 0 : cron_next_ms(&cron, nk_wall_ms(&admin->env->clock));
    Norikv__V1__Schedule *copy = message_copy(&stored.base);
    if (existing != NULL) {
        schedules_remove(admin, existing);
    }
    message_append(&record->schedules, &record->n_schedules, copy);
    (void)system_record_save(admin->state);
    return NK_OK;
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

void schedules_retry_backup(struct admin *admin, const char *name)
{
    Norikv__V1__Schedule *schedule = schedules_find(admin, name);
    if (schedule == NULL || schedule->paused) {
        return;
    }
    size_t failures = nk_max_size(count_consecutive_failures(admin_state(admin), name), 1);
    uint64_t delay_ms = nk_backoff(RETRY_DELAY_MIN_MS, RETRY_DELAY_MAX_MS, failures - 1);
    uint64_t retry_ms = nk_wall_ms(&admin->env->clock) + delay_ms;
    if (retry_ms < schedule->next_ms) {
        schedule->next_ms = retry_ms;
        schedule->retrying = true;
        (void)system_record_save(admin->state);
        nk_log_info(&admin->env->log, "admin.operations", "scheduled backup will be retried",
                    NK_LOG_TEXT("schedule", name), NK_LOG_NUMBER("delay_ms", delay_ms));
    }
}

static bool has_unfinished_operation(const Norikv__Internal__V1__AdminState *record,
                                     const char *name)
{
    for (size_t i = 0; i < record->n_jobs; i++) {
        const Norikv__V1__Operation *operation = record->jobs[i]->operation;
        if (!operation_is_finished(operation) && strcmp(operation->schedule, name) == 0) {
            return true;
        }
    }
    return false;
}

/* Enqueues the schedule's operation if it is due. The operation and the next run time are saved in
 * one write, so a run is never started twice. */
static void enqueue_if_due(struct admin *admin, Norikv__V1__Schedule *schedule, uint64_t wall_ms)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct cron cron;
    if (schedule->paused || !cron_parse(schedule->cron, &cron, &ignored)) {
        return;
    }
    uint64_t next_ms = cron_next_ms(&cron, wall_ms);

    /* Correct a saved run time that is too far in the future because it was computed while the
     * clock was far ahead. */
    if (next_ms + 3600 * NK_MS_PER_SEC < schedule->next_ms) {
        schedule->next_ms = next_ms;
        schedule->retrying = false;
        (void)system_record_save(admin->state);
    }
    if (wall_ms < schedule->next_ms ||
        has_unfinished_operation(admin_state(admin), schedule->name)) {
        return;
    }
    Norikv__Internal__V1__JobRecord *job_record =
        job_queue_add(admin, schedule->verify ? KIND(VERIFY) : KIND(BACKUP), 0);
    if (job_record != NULL) {
        message_set_text(&job_record->operation->schedule, schedule->name);
        schedule->next_ms = next_ms;
        schedule->retrying = false;
    }
}

void schedules_enqueue_due(struct admin *admin)
{
    const Norikv__Internal__V1__AdminState *record = admin_state(admin);
    for (size_t i = 0; i < record->n_schedules; i++) {
        enqueue_if_due(admin, record->schedules[i], nk_wall_ms(&admin->env->clock));
    }
}
