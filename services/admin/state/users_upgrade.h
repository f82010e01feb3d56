#pragma once

/* Upgrades a user list of version 0.11.0 that has tenants. That version gives the default keyspace
 * to every client whose login has failed. The upgrade withdraws the keyspace if it is empty, and
 * otherwise grants it to the anonymous user, because clients may depend on it. */

#include "services/admin/state/context.h"

/* A zeroed struct is idle. It must remain valid until admin->calls has been closed. */
struct users_upgrade {
    /* The admin process while the status of the default keyspace is being read, or NULL. */
    struct admin *admin;
    struct nk_call call;
    struct nk_buf request;
};

/* Starts the next step of the upgrade, if it is needed. Only the active process may call it. */
void users_upgrade_tick(struct users_upgrade *upgrade, struct admin *admin);
