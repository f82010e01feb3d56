#pragma once

/* The rules for certificate users that the admin processes, the gateways and norikvctl share. */

#include "proto/norikv/v1/admin.pb-c.h"

/* The number of issuers that AddUser or RotateUser can give a user, which suffices for a rotation,
 * and the number that a user can reach through ChangeIssuers. */
#define NK_REQUEST_ISSUERS_MAX ((size_t)2)
#define NK_USER_ISSUERS_MAX    ((size_t)16)

#define NK_ISSUERS_VERSION_TEXT                                                                    \
    "issuers and common names are not available yet; upgrade all nodes to 0.13.0, release any "    \
    "hold of the cluster version, and check \"norikvctl status\""

static inline const char *nk_user_common_name(const Norikv__V1__User *user)
{
    return user->common_name[0] != '\0' ? user->common_name : user->name;
}

/* Returns whether a message has fields that version 0.12.0 would ignore. */
static inline bool nk_user_has_issuer_fields(const Norikv__V1__User *user)
{
    return user->n_issuers > 0 || user->common_name[0] != '\0';
}

/* Returns whether a certificate user has not been bound to the public key of any authority. */
static inline bool nk_user_is_unbound(const Norikv__V1__User *user)
{
    return user->certificate && (user->n_issuers == 0 || user->issuers[0]->fingerprint.len == 0);
}
