#pragma once

/* Constants shared by the admin processes, which write the user list, and the gateways, which read
 * it. */

#include <stddef.h>

#include "common/base/units.h"

/* The key of norikv.internal.v1.UserList in the system shard. */
#define NK_USERS_KEY "users"

/* The maximum number of users in a list that has records. */
constexpr size_t NK_USERS_MAX = 10000;

/* The interval at which gateways poll the user list. */
#define NK_USERS_POLL_INTERVAL_US (NK_US_PER_SEC / 2)

/* The maximum time for a change to the user list to take effect on every gateway that can reach the
 * system shard. */
#define NK_USERS_PROPAGATION_US   (2 * NK_US_PER_SEC)

/* The built-in users. They represent, respectively, clients without credentials, clients with the
 * token from auth.admin_token_file, and clients that have proved knowledge of the cluster
 * secret. */
#define NK_USER_ANONYMOUS         "anonymous"
#define NK_USER_ROOT              "root"
#define NK_USER_SECRET            "secret"

/* The keyspace of administrators, and of all clients in a cluster that has never had users. */
#define NK_DEFAULT_KEYSPACE       "default"

/* The error message for an invalid keyspace name. Such a name has the syntax of a node ID. */
#define NK_KEYSPACE_NAME_TEXT                                                                      \
    "a keyspace name must consist of 1 to 64 letters, digits, dots, underscores or hyphens"

/* The error messages of the commands that create or change a keyspace. */
#define NK_KEYSPACE_EXISTS_TEXT                                                                    \
    "the keyspace already exists or has data; use \"keyspace set\" to change it"
#define NK_KEYSPACE_VERSION_TEXT                                                                   \
    "this command needs cluster version 0.13.0; until the upgrade is complete, \"user add\" "      \
    "creates keyspaces and sets quotas"

constexpr size_t NK_KEYSPACES_MAX = 10000;

/* The maximum number of a user's read prefixes, and of its write prefixes. */
constexpr size_t NK_USER_PREFIXES_MAX = 64;

/* The maximum size of most requests to the admin process, which includes a user. */
constexpr size_t NK_ADMIN_REQUEST_BYTES_MAX = 16 * NK_KIB;
