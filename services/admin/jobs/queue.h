#pragma once

/* The queue of operations in the journal.  Loop thread; the journal has its record. */

#include "services/admin/state/context.h"

/* Adds an operation that waits, and returns its order; the caller fills in what it is about.  NULL:
 * too many wait. */
Norikv__Internal__V1__JobRecord *job_queue_add(struct admin *admin,
                                               Norikv__V1__Operation__Kind kind, uint64_t token);

/* Adds those of the schedules that are due. */
void schedules_enqueue_due(struct admin *admin);

/* With its progress, if it runs here. */
Norikv__V1__Operation *job_queue_progress(const struct admin *admin,
                                          const Norikv__Internal__V1__JobRecord *order);

static inline bool operation_is_finished(const Norikv__V1__Operation *operation)
{
    return operation->state >= STATE(DONE);
}

void job_queue_cancel(struct admin *admin, Norikv__Internal__V1__JobRecord *order);

/* Begins the next operation, and goes on with the one that runs.  Also without a record.  Returns
 * when it wants to be called again. */
uint64_t job_queue_tick(struct admin *admin);

/* Prepares for a graceful shutdown. Halts the running operations, records in the journal that they
 * did not crash, and starts no others. Returns the journal ticket of that change, or 0 if no
 * operation was running. */
uint64_t job_queue_suspend(struct admin *admin);

/* "backup", "verify" ... */
const char *operations_kind_name(Norikv__V1__Operation__Kind kind);
