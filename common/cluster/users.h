#pragma once

/* What admin processes, which write the users, and gateways, which read them, agree on. */

#include "common/base/units.h"

#define NK_ADMIN_STATE_KEY        "admin" /* in the system shard: norikv.internal.v1.AdminState */

/* The key of norikv.internal.v1.UserList in the system shard. */
#define NK_USERS_KEY              "users"

/* A gateway asks so often, and has a change after so long if it reaches the system shard. */
#define NK_USERS_POLL_INTERVAL_US (NK_US_PER_SEC / 2)
#define NK_USERS_PROPAGATION_US   (2 * NK_US_PER_SEC)

#define NK_USER_ANONYMOUS         "anonymous" /* has shown no credentials */
#define NK_USER_ROOT              "root"      /* has the token of auth.admin_token_file */
#define NK_USER_SECRET            "secret"    /* has proved that it knows the cluster's secret */
