#pragma once

/* Authenticates and authorizes clients against this gateway's cached user list (user_cache.h).
 *
 * With a cluster secret, requests are rejected until the list has been loaded, and whenever it is
 * older than auth.users_max_age_ms. The gateway delays requests in the first case. The built-in
 * users "root" and "secret" do not depend on the list.
 *
 * Without a secret, credentials are ignored and every client is the anonymous user. The gateway
 * then serves no data unless it has found no users in the list at startup.
 *
 * Functions must be called on the event loop thread unless they are marked as thread-safe. */

#include "common/base/key_range.h"
#include "common/rpc/calls.h"

#include "services/gateway/auth/user_table.h"
#include "services/gateway/request/request.h"
#include "services/gateway/request/txn.h"

struct gateway_authorizer;

/* An authenticated caller. It refers to the user list as of the time of authentication, so it must
 * be released in the same event loop iteration. The fields are private. */
struct gateway_identity {
    const struct gateway_caller *caller;
    struct gateway_user_ref ref;
};

/* The access of a caller to the etcd API. */
struct gateway_tenant {
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];

    /* The value of KeyspaceAccess.id for the caller's user, or 0 for the default keyspace. */
    uint64_t keyspace_id;

    /* 0 if the keyspace has no quota. */
    uint64_t quota_bytes;

    /* Set unless the caller may read and write all keys of the keyspace. */
    bool is_restricted;
};

/* Creates an authorizer, which borrows `context` and `calls`. */
void gateway_authorizer_open(const struct nk_service_context *context, struct nk_calls *calls,
                             struct gateway_authorizer **out_authorizer);

/* Frees the authorizer and sets *authorizer to NULL. The caller must close `calls` first. */
void gateway_authorizer_close(struct gateway_authorizer **authorizer);

/* See gateway_user_table_set_trust. */
void gateway_authorizer_set_trust(struct gateway_authorizer *authorizer, struct nk_trust *trust);

/* Returns a number that increases whenever an authorization decision may have changed, except
 * through the addition of users and keyspaces. This includes the first tick after the expiration of
 * a token or certificate that has been accepted since the previous increase. Open streams must then
 * be authorized again. */
uint64_t gateway_authorizer_generation(const struct gateway_authorizer *authorizer);

/* Returns whether the user list was loaded and not stale at the last tick. Without a cluster
 * secret, returns true unless the cluster has users. */
bool gateway_authorizer_is_current(const struct gateway_authorizer *authorizer);

/* Returns whether the caller's permission cannot be checked until the user list has been loaded.
 * The built-in users need no list. The generation increases whenever the result may have changed.
 * Thread-safe. */
bool gateway_authorizer_awaits_users(const struct gateway_authorizer *authorizer,
                                     const struct gateway_caller *caller,
                                     enum gateway_permission permission);

/* Starts a poll of the user list if one is due, and returns the time of the next tick. Must be
 * called before nk_calls_tick. */
uint64_t gateway_authorizer_tick(struct gateway_authorizer *authorizer, uint64_t now_us);

/* Sets caller->user as gateway_identify describes. Thread-safe. */
void gateway_authorizer_attribute(struct gateway_authorizer *authorizer,
                                  struct gateway_caller *caller);

/* Records in the audit log that a limit has rejected a key-value request of a caller, which must
 * not be a built-in user. Thread-safe. */
void gateway_authorizer_audit_limit(struct gateway_authorizer *authorizer,
                                    const struct gateway_caller *caller, const char *reason);

/* Checks a caller's permission. See gateway_authorize for the errors. Thread-safe. */
enum nk_err gateway_authorizer_check(struct gateway_authorizer *authorizer,
                                     const struct gateway_caller *caller,
                                     enum gateway_permission permission, struct nk_bytes key,
                                     struct nk_text *text);

/* Checks that the caller may read every key in `range`, whether or not the key exists. Returns the
 * errors of gateway_authorizer_check. Thread-safe. */
enum nk_err gateway_authorizer_check_range(struct gateway_authorizer *authorizer,
                                           const struct gateway_caller *caller,
                                           struct nk_key_range range, struct nk_text *text);

/* Checks a caller's permission for a method of the etcd API, and selects the caller's keyspace.
 * Returns the errors of gateway_authorizer_check. Like every check of a permission for a keyspace,
 * it returns NK_DENIED if the keyspace of the caller's user no longer exists. Returns NK_CONFLICT
 * if the caller's gRPC connection has served another keyspace. */
enum nk_err gateway_authorizer_select_keyspace(struct gateway_authorizer *authorizer,
                                               const struct gateway_caller *caller,
                                               enum gateway_permission permission,
                                               struct gateway_tenant *out_tenant,
                                               struct nk_text *text);

/* Checks that `keyspace` is still the caller's keyspace, and that the caller may read or write all
 * of `range` in it. Returns the errors of gateway_authorizer_check. */
enum nk_err gateway_authorizer_check_keyspace(struct gateway_authorizer *authorizer,
                                              const struct gateway_caller *caller,
                                              const char *keyspace,
                                              enum gateway_permission permission,
                                              struct nk_key_range range, struct nk_text *text);

/* Works like gateway_authorizer_check_keyspace for a single key. The same permission then holds for
 * all later keys before *out_end, which borrows `storage`, and is empty if it is unbounded. */
enum nk_err gateway_authorizer_check_keys_from(struct gateway_authorizer *authorizer,
                                               const struct gateway_caller *caller,
                                               const char *keyspace,
                                               enum gateway_permission permission,
                                               struct nk_bytes key, struct nk_key_bound *storage,
                                               struct nk_bytes *out_end, struct nk_text *text);

/* Returns the table of users and records, which has the lifetime of the authorizer. */
struct gateway_user_table *gateway_authorizer_table(const struct gateway_authorizer *authorizer);

/* Finds the record of a keyspace, as gateway_user_table_find_keyspace does. Until the user list has
 * been loaded, only the default keyspace is found. Thread-safe. */
bool gateway_authorizer_find_keyspace(struct gateway_authorizer *authorizer, const char *name,
                                      struct gateway_keyspace *out_keyspace);

/* Copies the name of the caller's keyspace, and returns false if the caller is unknown or has no
 * keyspace. It grants no permission, and audits nothing. Thread-safe. */
bool gateway_authorizer_caller_keyspace(struct gateway_authorizer *authorizer,
                                        const struct gateway_caller *caller,
                                        char out_name[static NK_KEYSPACE_NAME_BYTES_MAX + 1]);

/* Returns the quota of a keyspace, or 0 if it has none or the user list has not been loaded. */
uint64_t gateway_authorizer_quota_bytes(struct gateway_authorizer *authorizer,
                                        const char *keyspace);

/* Authorizes an Admin call, records it in the audit log and sets request->user. Returns the errors
 * of gateway_authorizer_check, or NK_INVALID if the message is malformed. */
enum nk_err gateway_authorizer_check_admin(struct gateway_authorizer *authorizer,
                                           struct gateway_request *request, struct nk_text *text);

/* Returns whether the caller of an authorized request also has the permission for the Admin call
 * `op`. A missing permission is not audited, because the caller has not attempted that call. */
bool gateway_authorizer_permits(struct gateway_authorizer *authorizer,
                                const struct gateway_request *request, enum gateway_op op);

/* Authorizes a validated key-value request for `key`. If an authenticated user sent an idempotency
 * key, the message is rewritten with a key that is scoped to that user. Returns the errors of
 * gateway_authorizer_check. */
enum nk_err gateway_authorizer_check_key_value(struct gateway_authorizer *authorizer,
                                               struct gateway_request *request, struct nk_bytes key,
                                               struct nk_bytes idempotency_key,
                                               struct nk_text *text);

/* Authorizes every operation of a validated transaction against one version of the user list. The
 * idempotency key and the errors are handled as in gateway_authorizer_check_key_value, except that
 * *idempotency_key is cleared if the user may not write any key of the transaction. */
enum nk_err gateway_authorizer_check_txn(struct gateway_authorizer *authorizer,
                                         struct gateway_request *request,
                                         const struct gateway_txn *txn,
                                         struct nk_bytes *idempotency_key, struct nk_text *text);

/* Authenticates a caller once, for a call that needs many checks. The identity borrows `caller`.
 * Returns NK_UNAUTHENTICATED if the credentials are invalid or the caller is anonymous and has no
 * permissions, or NK_UNAVAILABLE if the user list is stale. */
enum nk_err gateway_authorizer_identify(struct gateway_authorizer *authorizer,
                                        const struct gateway_caller *caller,
                                        struct gateway_identity *out_identity,
                                        struct nk_text *text);
void gateway_identity_release(struct gateway_identity *identity);

/* Appends the name and the permissions of the caller's user to `out` as JSON. Fails like
 * gateway_authorizer_identify. Thread-safe. */
enum nk_err gateway_authorizer_caller_json(struct gateway_authorizer *authorizer,
                                           const struct gateway_caller *caller, struct nk_buf *out,
                                           struct nk_text *text);

/* Works like gateway_authorizer_check_key_value, but ignores request->caller. */
enum nk_err gateway_authorizer_check_key_value_as(struct gateway_authorizer *authorizer,
                                                  const struct gateway_identity *identity,
                                                  struct gateway_request *request,
                                                  struct nk_bytes key,
                                                  struct nk_bytes idempotency_key,
                                                  struct nk_text *text);
