#pragma once

/* The admin state: the operations, schedules and backup bookkeeping of the cluster. It is stored
 * under one key of the system shard, so a single write can change several parts atomically. Only
 * the active admin process loads it. All functions must be called on the event loop thread. */

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/admin/state/messages.h"
#include "services/admin/state/system_record.h"

extern const struct system_record_type admin_state_type;

/* Returns the state, or NULL if it is not loaded. Call system_record_save on admin->state after
 * modifying it. */
static inline Norikv__Internal__V1__AdminState *admin_state(const struct admin *admin)
{
    return system_record_value(admin->state);
}

/* Returns the slot that holds the record of operation `id`, or NULL if there is no such operation.
 * The state must be loaded. */
Norikv__Internal__V1__JobRecord **admin_state_find_job(const struct admin *admin, uint64_t id);
