#pragma once

/* The admin role, which runs backups and restores and manages users. See README.md. */

#include "common/service/service.h"

extern const struct nk_role_ops admin_role_ops;
