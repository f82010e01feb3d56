#pragma once

/* Represents a user and its permissions in an immutable form that any thread can read. This module
 * performs no I/O. */

#include "common/base/arena.h"
#include "common/base/key_range.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/request/request.h"

/* The record of a keyspace. */
struct gateway_keyspace {
    /* Distinguishes the keyspace from earlier and later ones of the same name. */
    uint64_t id;

    /* 0 if the keyspace has no quota. */
    uint64_t quota_bytes;
};

/* One credential of a user. A user has several entries during the overlap of a rotation, or if it
 * has several issuers. */
struct gateway_user {
    /* The hash of the token, or a credential of issuers.h. */
    uint8_t credential[NK_TOKEN_HASH_BYTES];
    char name[NK_USER_NAME_BYTES_MAX + 1];
    bool admin;
    bool is_operator;
    bool anonymous;

    /* Set for the anonymous user once the cluster has had a tenant. */
    bool is_confined;

    /* The keyspace to which the user is bound or an empty string, and the ID of that keyspace. */
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    uint64_t keyspace_id;

    /* See nk_user_list_is_unconfirmed. */
    bool is_unconfirmed;

    /* All credentials of a user have the same values. See gateway_caller.tenant. */
    nk_user_id id;
    nk_user_id tenant;

    /* The Unix time at which the token expires, or 0 if it does not expire. */
    uint64_t expires_ms;

    /* The Unix time from which the token is reported as expiring. It is 0 if the token does not
     * expire or has been replaced. */
    uint64_t expiring_from_ms;

    /* Each grant is a u8 permission, a u16 size and a key prefix. */
    struct nk_bytes grants;
};

/* Returns the ID of a named user, from which gateway_user_id_is_admin recovers `is_admin`. */
nk_user_id gateway_user_id_of(const char *name, bool is_admin);
bool gateway_user_id_is_admin(nk_user_id id);

/* Initializes a user with its current credential, and allocates its grants in `arena`. For a
 * certificate user, the credential is the hash of the common name, which the caller must combine
 * with each issuer. Returns false if the message is invalid or is the entry for anonymous. */
bool gateway_user_init(struct gateway_user *user, const Norikv__V1__User *message,
                       struct nk_arena *arena);

/* Initializes the anonymous user with the permissions in `message`. */
void gateway_user_init_anonymous(struct gateway_user *user, const Norikv__V1__User *message,
                                 bool has_had_tenants, struct nk_arena *arena);

/* Replaces the user's credential with an earlier token. Returns false if the token is invalid. */
bool gateway_user_use_previous_token(struct gateway_user *user,
                                     const Norikv__V1__PreviousToken *token);

/* Returns the hash of the caller's token, or else of its certificate name. Its kind is
 * GATEWAY_CREDENTIAL_UNVERIFIED if the caller has neither. */
struct gateway_credential gateway_credential_of(const struct gateway_caller *caller);

/* Returns whether the user has a permission. `key` applies only to reads and writes. */
bool gateway_user_has_permission(const struct gateway_user *user,
                                 enum gateway_permission permission, struct nk_bytes key);

/* Returns the keyspace that serves the user's etcd requests, or "" if there is no such keyspace. */
const char *gateway_user_keyspace(const struct gateway_user *user);

/* Appends the user's name, role and prefixes to `out`, in the format of /meta/user. */
void gateway_user_json(const struct gateway_user *user, struct nk_buf *out);

/* Finds a range that includes `key`, and in which the user may read or write every key. The range
 * borrows the user and `storage`. Returns false if the user has no such permission for `key`. */
bool gateway_user_find_granted_range(const struct gateway_user *user,
                                     enum gateway_permission permission, struct nk_bytes key,
                                     struct nk_key_bound *storage, struct nk_key_range *out_range);

/* Returns whether the user has a permission to read or write for every possible key in `range`.
 * Several adjacent grants may cover the range together. An empty range requires only the permission
 * to view the cluster. */
bool gateway_user_may_access_range(const struct gateway_user *user,
                                   enum gateway_permission permission, struct nk_key_range range);
