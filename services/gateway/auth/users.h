#pragma once

/* Stores the users and their permissions in a flat, immutable table that any thread can read. This
 * module performs no I/O. */

#include "common/base/key_range.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/gateway/request/request.h"

/* One credential of a user. During the overlap of a rotation, a user has several entries. */
struct gateway_user {
    /* The hash of the token or certificate name. The table is sorted by this field. */
    uint8_t credential[NK_TOKEN_HASH_BYTES];
    char name[NK_USER_NAME_BYTES_MAX + 1];
    bool admin;
    bool is_operator;
    bool anonymous;

    /* Set for the anonymous user once the cluster has had a tenant. */
    bool is_confined;

    /* The keyspace to which the user is bound or an empty string, and the quota of that
     * keyspace. */
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    uint64_t quota_bytes;

    /* All credentials of a user have the same value. */
    nk_user_id id;

    /* The Unix time at which the token expires, or 0 if it does not expire. */
    uint64_t expires_ms;

    /* The Unix time from which the token is reported as expiring. It is 0 if the token does not
     * expire or has been replaced. */
    uint64_t expiring_from_ms;

    /* The offset of the grants from the start of this struct. Each grant is a u8 permission, a u16
     * size and a key prefix. */
    uint32_t grants_offset;
    uint32_t grants_bytes;
};

/* Returns the ID of a named user, from which gateway_user_id_is_admin recovers `is_admin`. */
nk_user_id gateway_user_id_of(const char *name, bool is_admin);
bool gateway_user_id_is_admin(nk_user_id id);

/* Writes the table to `out`, which must be empty. Invalid users are skipped. If `required` is set,
 * the anonymous user has no permissions. Otherwise, it has those of nk_user_list_anonymous. */
void gateway_users_build(const Norikv__Internal__V1__UserList *list, bool required,
                         struct nk_buf *out);

/* Stores the hash of the caller's token, or else of its certificate name, in caller->credential.
 * Does nothing if the caller has neither. */
void gateway_users_hash_credential(struct gateway_caller *caller);

/* Returns the user that has the caller's token, or NULL if the token is unknown. Without a token,
 * returns the user named by the certificate. A certificate without a user yields NULL if the list
 * has had a certificate user. Other callers are the anonymous user. The caller must check
 * `expires_ms`. */
const struct gateway_user *gateway_users_find(struct nk_bytes table,
                                              const struct gateway_caller *caller);

/* The numbers of users whose current token needs to be rotated. */
struct gateway_token_counts {
    /* The token is in the last quarter of its lifetime, and expires within 14 days. */
    size_t expiring;
    size_t expired;
};

struct gateway_token_counts gateway_users_count_tokens(struct nk_bytes table, uint64_t now_ms);

/* Returns whether the user has a permission. `key` applies only to reads and writes. */
bool gateway_user_has_permission(const struct gateway_user *user,
                                 enum gateway_permission permission, struct nk_bytes key);

/* Returns the keyspace that serves the user's etcd requests, or "" if there is no such keyspace. */
const char *gateway_user_keyspace(const struct gateway_user *user);

/* Appends the user's name, role and prefixes to `out`, in the format of /meta/user. */
void gateway_user_json(const struct gateway_user *user, struct nk_buf *out);

/* Returns the quota of a keyspace, or 0 if it has none. */
uint64_t gateway_users_quota_bytes(struct nk_bytes table, const char *keyspace);

/* Returns whether the user has a permission to read or write for every possible key in `range`.
 * Several adjacent grants may cover the range together. An empty range requires only the permission
 * to view the cluster. */
bool gateway_user_may_access_range(const struct gateway_user *user,
                                   enum gateway_permission permission, struct nk_key_range range);
