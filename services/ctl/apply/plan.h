#pragma once

/* Compares a description with a cluster, and lists the calls that make the cluster match it. This
 * module performs no I/O. */

#include "common/base/buf.h"
#include "services/ctl/apply/description.h"

enum apply_action {
    APPLY_CREATE_KEYSPACE,
    APPLY_SET_QUOTA,
    APPLY_ADD_USER,
    APPLY_SET_PERMISSIONS,
    APPLY_REPLACE_TOKEN,
    APPLY_REPLACE_CERTIFICATE,
};

/* One call. The pointers refer to the description and to the responses of the cluster. */
struct apply_change {
    enum apply_action action;

    /* For a keyspace, the request and the current quota. */
    Norikv__V1__KeyspaceSettings *settings;
    uint64_t old_quota_bytes;

    /* For a user, the request and the current user, which is NULL for APPLY_ADD_USER. */
    Norikv__V1__User *user;
    const Norikv__V1__User *old_user;
};

/* Appends the changes to `out_changes` as an array of struct apply_change, in the order in which
 * they must be made. Returns false, and appends a message to `reason`, if the cluster would reject
 * one of them, or if one would give a client another store or more access than the file states. */
bool apply_plan(struct description *description, const Norikv__V1__ListKeyspacesResponse *keyspaces,
                const Norikv__V1__ListUsersResponse *users, struct nk_buf *out_changes,
                struct nk_text *reason);
