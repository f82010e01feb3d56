#pragma once

/* The queue of operations. It is stored in the admin state, so the next active admin process
 * resumes it after a failover. Operations run one at a time in the order of their IDs, except that
 * a flush or compaction may overtake an operation that is waiting for the backup target.
 *
 * All functions must be called on the event loop thread. */

#include "services/admin/jobs/runner.h"

#define JOB_KIND_COUNT 7

/* Callbacks through which a higher layer takes part in the life cycle of every operation. */
struct job_queue_hooks {
    /* Fills in the remaining fields of a new operation before it is saved. */
    void (*added)(struct admin *admin, Norikv__V1__Operation *operation);

    /* Called before the operation at the head of the queue starts or resumes. */
    void (*starting)(struct admin *admin);

    /* Called on each tick. Returns true if the job is waiting for the backup target. */
    bool (*poll_blocked)(struct admin *admin, struct job *job);

    /* Called before and after the result of a job is copied to the admin state. */
    void (*finishing)(struct admin *admin, struct job *job);
    void (*finished)(struct admin *admin, const struct job *job);
};

/* Creates the queue and registers its metrics. `types` is indexed by the kind of operation. Borrows
 * all arguments. */
struct job_queue *job_queue_new(struct admin *admin,
                                const struct job_type *const types[JOB_KIND_COUNT],
                                const struct job_queue_hooks *hooks);

/* Frees the queue and sets *queue to NULL. The queue must not be using a worker thread. Freeing
 * NULL is a no-op. */
void job_queue_free(struct job_queue **queue);

/* Appends a waiting operation and returns its record, to which the caller adds the parameters.
 * Returns NULL if the queue is full. The admin state must be loaded. */
Norikv__Internal__V1__JobRecord *job_queue_add(struct admin *admin,
                                               Norikv__V1__Operation__Kind kind, uint64_t token);

/* Returns the operation of a record, with its current progress if it runs in this process. */
Norikv__V1__Operation *job_queue_progress(const struct admin *admin,
                                          const Norikv__Internal__V1__JobRecord *entry);

static inline bool operation_is_finished(const Norikv__V1__Operation *operation)
{
    return operation->state >= STATE(DONE);
}

/* Cancels a waiting operation at once, or requests the cancellation of a running operation. */
void job_queue_cancel(struct admin *admin, Norikv__Internal__V1__JobRecord *entry);

/* Advances the running operations and starts the next one. Must also be called while the admin
 * state is not loaded. Returns the deadline for the next call. */
uint64_t job_queue_tick(struct admin *admin);

/* Prepares for a graceful shutdown. Halts the running operations, records in the admin state that
 * they were suspended rather than interrupted by a crash, and prevents new operations from
 * starting. Returns the ticket for that write, or 0 if no operation was running. */
uint64_t job_queue_suspend(struct admin *admin);

/* Returns whether a worker thread is still running on behalf of an operation. */
bool job_queue_uses_worker(const struct job_queue *queue);
