#pragma once

/* The last step of operations that change the target.  Any thread, but for gc_record. */

#include "services/admin/jobs/runner.h"

struct gc {
    /* What to do. */
    const char *removed;            /* the id of a backup to be deleted; NULL: none */
    Norikv__V1__Schedule *schedule; /* whose retention applies; NULL: none.  The owner frees it */
    bool sweeps;

    /* The operation that created `removed` if that backup was published, and otherwise 0. */
    uint64_t published_through;

    /* What came of it. */
    size_t expired_count;
    bool counted; /* the next two are known */
    uint64_t good_backup_ms;
    uint64_t good_backup_bytes;
};

/* Deletes backups, then the objects that no backup has, and finds the last good backup.  Sets
 * task->err and task->reason. With `sweeps`, the error is NK_CONFLICT if deletion is suspended. */
void gc_run(struct task *task, struct gc *gc);

/* Writes the last good backup to the journal, then calls ownership_record. */
void gc_record(struct task *task, const struct gc *gc, task_function *next);
