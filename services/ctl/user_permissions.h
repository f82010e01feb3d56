#pragma once

/* Builds the permissions in a request of "norikvctl user" from its options. */

#include "services/ctl/admin_call.h"

constexpr uint64_t CTL_QUOTA_NOT_GIVEN = UINT64_MAX;

struct ctl_permissions {
    /* The values of the options. */
    struct ctl_texts read;
    struct ctl_texts write;
    const char *keyspace;
    uint64_t quota_bytes;
    bool admin;
    bool is_operator;
    bool no_read;
    bool no_write;
    bool no_admin;
    bool no_operator;
    bool confirms_keyspace;

    /* The storage for the request. */
    ProtobufCBinaryData reads[NK_COUNT_OF((struct ctl_texts){}.items)];
    ProtobufCBinaryData writes[NK_COUNT_OF((struct ctl_texts){}.items)];
    Norikv__V1__KeyspaceAccess access;
};

/* clang-format off */
#define CTL_PERMISSION_OPTIONS(permissions) \
    {"--read", CTL_OPTION_TEXTS, &(permissions)->read}, \
    {"--write", CTL_OPTION_TEXTS, &(permissions)->write}, \
    {"--keyspace", CTL_OPTION_TEXT, &(permissions)->keyspace}, \
    {"--quota", CTL_OPTION_SIZE, &(permissions)->quota_bytes}, \
    {"--admin", CTL_OPTION_FLAG, &(permissions)->admin}, \
    {"--operator", CTL_OPTION_FLAG, &(permissions)->is_operator}, \
    {"--no-read", CTL_OPTION_FLAG, &(permissions)->no_read}, \
    {"--no-write", CTL_OPTION_FLAG, &(permissions)->no_write}, \
    {"--no-admin", CTL_OPTION_FLAG, &(permissions)->no_admin}, \
    {"--no-operator", CTL_OPTION_FLAG, &(permissions)->no_operator}, \
    {"--confirm-keyspace", CTL_OPTION_FLAG, &(permissions)->confirms_keyspace}
/* clang-format on */

/* Converts the value of --quota to that of a request, in which 0 keeps the quota. */
uint64_t ctl_quota_to_request(uint64_t option_bytes);

/* Returns the usage error of the options for a subcommand, or NULL if they are valid. */
const char *ctl_permissions_check(const struct ctl_permissions *permissions, const char *verb);

/* Applies the options to the permissions of `user`, which then points into `permissions`. */
void ctl_permissions_apply(struct ctl_permissions *permissions, Norikv__V1__User *user);

/* Sets the permissions of the user request->name to its current ones, changed by the options. On
 * failure, prints the error, sets command->exit and returns false. */
bool ctl_permissions_change(struct ctl_permissions *permissions, struct ctl_admin *command,
                            Norikv__V1__User *request);
