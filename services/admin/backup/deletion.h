#pragma once

/* Garbage collection at the backup target, which is the last step of every operation that modifies
 * the target. */

#include "services/admin/jobs/runner.h"

struct gc {
    /* The ID of a backup to delete, or NULL. */
    const char *backup_to_delete;

    /* The schedule whose retention policy to apply, or NULL. The caller owns it. */
    Norikv__V1__Schedule *schedule;
    bool sweep;

    /* The ID of the operation that created `backup_to_delete`, or 0 if that backup was not
     * published. */
    uint64_t published_through;

    /* The remaining fields are results. */
    size_t expired_count;

    /* Set if the two fields below are valid. */
    bool has_good_backup_result;
    uint64_t good_backup_ms;
    uint64_t good_backup_bytes;
};

/* Deletes the selected backups, sweeps unreferenced objects, and finds the last good backup. Sets
 * task->err and task->reason. With `sweep`, the error is NK_CONFLICT if deletion is suspended.
 * Runs on a worker thread. */
void gc_run(struct task *task, struct gc *gc);

/* Writes the last good backup to the admin state, then calls ownership_record. */
void gc_record(struct task *task, const struct gc *gc, task_function *next);
