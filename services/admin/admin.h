#pragma once

/* The admin role, which places replicas, runs backups and restores, and manages users. See
 * README.md. */

#include "common/service/service.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

extern const struct nk_role_ops admin_role_ops;

/* Returns whether the process considers itself the active admin process. For the simulator. */
bool admin_is_active(const void *role);

/* Returns the cached admin state, or NULL if it is not loaded. The result is valid until the role
 * runs again. For the simulator. */
const Norikv__Internal__V1__AdminState *admin_inspect_state(const void *role);
