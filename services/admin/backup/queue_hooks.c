#include "services/admin/backup/queue_hooks.h"

#include <stdio.h>

#include "services/admin/backup/job_types.h"
#include "services/admin/backup/locations.h"
#include "services/admin/backup/manager.h"
#include "services/admin/backup/ownership.h"
#include "services/admin/backup/schedules.h"

static void assign_backup_id(struct admin *admin, Norikv__V1__Operation *operation)
{
    if (operation->kind == KIND(BACKUP)) {
        char id[ARCHIVE_NAME_SIZE];
        struct archive archive = ownership_current_archive(admin);
        archive_backup_id(&archive, operation->created_ms, operation->id, id);
        message_set_text(&operation->backup_id, id);
    }
}

static void prepare_target(struct admin *admin)
{
    retrying_target_reset(backup_retrying_target(admin), TARGET_CALLER_OPERATION);
    ownership_refresh(admin->ownership, admin);
}

/* Updates the operation's status to show whether it is waiting for the target, and returns true if
 * it is waiting. An operation that has been canceled or taken over by another admin process stops
 * waiting within seconds. */
static bool track_target(struct admin *admin, struct job *job)
{
    if (!job_is_attached(job) || (*admin_state_find_job(admin, job->operation->id))->cancelled) {
        retrying_target_expedite(backup_retrying_target(admin), TARGET_CALLER_OPERATION);
    }
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool retrying = retrying_target_is_retrying(backup_retrying_target(admin),
                                                TARGET_CALLER_OPERATION, &reason);
    if (strcmp(job->operation->retry_reason, memory) != 0) {
        message_set_text(&job->operation->retry_reason, memory);
    }
    return retrying;
}

/* Records where a completed backup is stored. If an operation on an existing backup has failed,
 * adds the backup's location as a hint, because this process may be unable to see it. */
static void record_location(struct admin *admin, struct job *job)
{
    Norikv__V1__Operation *operation = job->operation;
    if (operation->kind == KIND(BACKUP) && operation->state == STATE(DONE)) {
        struct archive archive = ownership_current_archive(admin);
        locations_add(admin, job->record, archive.cluster_id);
        return;
    }
    if (job->kind == &restore_job_type && restore_has_manifest(job)) {
        /* The backup was found, so its location does not explain a failure. */
        return;
    }
    const char *location = locations_find_foreign(admin, operation->backup_id);
    if (location != NULL && operation->state == STATE(FAILED) && operation->warning[0] == '\0') {
        char text[ADMIN_TEXT_SIZE];
        (void)snprintf(text, sizeof text, "the backup was written to %s", location);
        message_set_text(&operation->warning, text);
    }
}

static void retry_failed_backup(struct admin *admin, const struct job *job)
{
    if (job->operation->kind == KIND(BACKUP) && job->operation->state == STATE(FAILED)) {
        schedules_retry_backup(admin, job->operation->schedule);
    }
}

const struct job_queue_hooks backup_queue_hooks = {
    .added = assign_backup_id,
    .starting = prepare_target,
    .poll_blocked = track_target,
    .finishing = record_location,
    .finished = retry_failed_backup,
};
