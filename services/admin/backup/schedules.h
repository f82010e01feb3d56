#pragma once

/* The schedules in the journal.  Loop thread; the journal has its record. */

#include "services/admin/state/admin_state.h"

/* NULL: there is none of that name. */
Norikv__V1__Schedule *schedules_find(const struct admin *admin, const char *name);

/* Adds or replaces it.  NK_INVALID, NK_CONFLICT: `reason` says why not. */
NK_MUST_CHECK enum nk_err schedules_put(struct admin *admin, const Norikv__V1__Schedule *schedule,
                                        struct nk_text *reason);
void schedules_remove(struct admin *admin, const Norikv__V1__Schedule *schedule);

/* Adds an operation to the job queue for each schedule that is due. */
void schedules_enqueue_due(struct admin *admin);

/* Moves the next run of a schedule forward after its backup has failed. The retry is an ordinary
 * run, so it survives a failover, and the regular times resume after it. */
void schedules_retry_backup(struct admin *admin, const char *name);
