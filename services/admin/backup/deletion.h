#pragma once

/* Garbage collection at the backup target, which is the last step of every operation that modifies
 * the target. */

#include "services/admin/backup/archive/archive.h"
#include "services/admin/jobs/runner.h"

struct gc {
    /* The ID of a backup to delete, or NULL. */
    const char *backup_to_delete;

    /* The schedule whose retention policy to apply, or NULL. The caller owns it. */
    Norikv__V1__Schedule *schedule;

    /* Whether to mark the objects that are missing or archived before the policy is applied. */
    bool survey;
    bool sweep;

    /* The ID of the operation that created `backup_to_delete`, or 0 if that backup was not
     * published. */
    uint64_t published_through;

    /* The next fields are results. `survey_result` is valid if `surveyed` is set. */
    size_t expired_count;
    bool surveyed;
    struct archive_survey survey_result;

    /* Set if `backup_to_delete` no longer exists. */
    bool deleted;

    /* The remaining fields are private to deletion.c. `selected` holds backup IDs, each followed by
     * a NUL. */
    struct nk_buf selected;
    struct archive_catalog catalog;
    bool has_good_backup_result;
    uint64_t good_backup_ms;
    uint64_t good_backup_bytes;
    uint32_t corrupt_count;
    task_function *next;
};

/* Deletes the selected backups, sweeps unreferenced objects, and records the last good backup and
 * the result of the inspection in the admin state. Then continues with `next`, which finds the
 * outcome in task->err and task->reason. With `sweep`, the error is NK_CONFLICT if deletion is
 * suspended, a backup is missing or the target protects a file. The task must be the only one of
 * its step, and `gc` must remain valid until gc_deinit. */
void gc_start(struct task *task, struct gc *gc, task_function *next);

/* Also accepts a zero-initialized struct. */
void gc_deinit(struct gc *gc);
