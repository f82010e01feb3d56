#pragma once

/* The schedules in the journal.  Loop thread; the journal has its record. */

#include "services/admin/state/context.h"

/* NULL: there is none of that name. */
Norikv__V1__Schedule *schedules_find(const struct admin *admin, const char *name);

/* Adds or replaces it.  NK_INVALID, NK_CONFLICT: `reason` says why not. */
NK_MUST_CHECK enum nk_err schedules_put(struct admin *admin, const Norikv__V1__Schedule *schedule,
                                        struct nk_text *reason);
void schedules_remove(struct admin *admin, const Norikv__V1__Schedule *schedule);
