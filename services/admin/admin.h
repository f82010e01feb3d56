#pragma once

/* The admin role, which places replicas, runs backups and restores, and manages users. See
 * README.md. */

#include "common/service/service.h"

extern const struct nk_role_ops admin_role_ops;

/* Returns whether the process considers itself the active admin process. For the simulator. */
bool admin_is_active(const void *role);
