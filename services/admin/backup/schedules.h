#pragma once

/* Manages the backup schedules in the admin state, which must be loaded. All functions must be
 * called on the event loop thread. */

#include "services/admin/state/admin_state.h"

/* Returns the schedule with the given name, or NULL. */
Norikv__V1__Schedule *schedules_find(const struct admin *admin, const char *name);

/* Adds or replaces a schedule. Returns NK_INVALID if it is malformed, or NK_CONFLICT if there are
 * too many schedules, and appends the cause to `reason`. */
enum nk_err schedules_put(struct admin *admin, const Norikv__V1__Schedule *schedule,
                          struct nk_text *reason);
void schedules_remove(struct admin *admin, const Norikv__V1__Schedule *schedule);

/* Adds an operation to the job queue for each schedule that is due. */
void schedules_enqueue_due(struct admin *admin);

/* Reschedules the next run to an earlier time after a scheduled backup has failed. The retry is
 * stored as an ordinary run, so it survives a failover. The regular schedule resumes after the
 * retry. */
void schedules_retry_backup(struct admin *admin, const char *name);
