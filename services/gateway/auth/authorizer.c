#include "services/gateway/auth/authorizer.h"

#include <stdatomic.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/registry/users.h"
#include "services/gateway/auth/audit_action.h"
#include "services/gateway/auth/user_cache.h"
#include "common/service/copy_string.h"
#include "proto/wire.h"

/* The fields of a Restore request that determine the required permission. */
#define RESTORE_RANGE_FIELD  4
#define RESTORE_SHARDS_FIELD 7
#define RESTORE_ASSUME_FIELD 10

/* The field User.token_sha256. */
#define USER_TOKEN_FIELD     6

/* The field that names the keyspace in a DeleteKeyspace or ImportKeyspace request. */
#define KEYSPACE_NAME_FIELD  1

/* A denial truncates a key after about this many characters, so that the advice after it fits. */
#define QUOTED_KEY_CHARS     40

static const char *const actions[] = {
    [GATEWAY_PERMISSION_VIEW] = "view the cluster",
    [GATEWAY_PERMISSION_READ] = "read this key",
    [GATEWAY_PERMISSION_WRITE] = "write this key",
    [GATEWAY_PERMISSION_READ_WRITE] = "both read and write this key",
    [GATEWAY_PERMISSION_KEYSPACE] = "use the etcd API",
    [GATEWAY_PERMISSION_KEYSPACE_READ] = "read these keys of the keyspace",
    [GATEWAY_PERMISSION_KEYSPACE_WRITE] = "write these keys of the keyspace",
    [GATEWAY_PERMISSION_LEASE] = "change leases",
    [GATEWAY_PERMISSION_OPERATE] = "operate the cluster",
    [GATEWAY_PERMISSION_ADMIN] = "administer the cluster",
    [GATEWAY_PERMISSION_ALL_KEYSPACES] = "administer the cluster's data",
    [GATEWAY_PERMISSION_MANAGE_USERS] = "administer users",
};

struct gateway_authorizer {
    const struct nk_service_context *context;
    struct gateway_user_cache *cache;

    /* Belongs to the cache. */
    struct gateway_user_table *table;

    /* The earliest Unix time at which an accepted token or certificate expires, or UINT64_MAX. Any
     * thread may lower it. */
    _Atomic uint64_t next_expiry_ms;

    /* The number of times that `next_expiry_ms` has been reached. */
    uint64_t expiry_count;
};

struct access_check {
    const struct gateway_caller *caller;
    enum gateway_permission permission;
    struct nk_bytes key;

    /* If set, the caller needs the permission for this whole range, and `key` is ignored. */
    const struct nk_key_range *range;

    /* If set, this must be the caller's keyspace. */
    const char *keyspace;

    /* The action to record in the audit log. */
    const char *action;

    /* The action to name in a denial, or NULL to describe the permission. */
    const char *denied_action;

    /* Set to the name of the authenticated user. It stays empty if the user is unknown. */
    char user[NK_USER_NAME_BYTES_MAX + 1];
};

void gateway_authorizer_open(const struct nk_service_context *context, struct nk_calls *calls,
                             struct gateway_authorizer **out_authorizer)
{
    struct gateway_user_cache *cache = gateway_user_cache_new(context, calls);
    struct gateway_authorizer *authorizer = nk_alloc(sizeof *authorizer);
    *authorizer = (struct gateway_authorizer){.context = context,
                                              .cache = cache,
                                              .table = gateway_user_cache_table(cache),
                                              .next_expiry_ms = UINT64_MAX};
    *out_authorizer = authorizer;
}

void gateway_authorizer_close(struct gateway_authorizer **authorizer)
{
    gateway_user_cache_free(&(*authorizer)->cache);
    nk_free(*authorizer);
    *authorizer = NULL;
}

void gateway_authorizer_set_trust(struct gateway_authorizer *authorizer, struct nk_trust *trust)
{
    gateway_user_table_set_trust(authorizer->table, trust);
}

uint64_t gateway_authorizer_generation(const struct gateway_authorizer *authorizer)
{
    return gateway_user_cache_generation(authorizer->cache) + authorizer->expiry_count;
}

bool gateway_authorizer_is_current(const struct gateway_authorizer *authorizer)
{
    return gateway_user_cache_is_current(authorizer->cache);
}

uint64_t gateway_authorizer_tick(struct gateway_authorizer *authorizer, uint64_t now_us)
{
    /* The new generation causes all open streams to be authorized again, which lowers
     * `next_expiry_ms` to the earliest expiration among the remaining streams. */
    if (nk_wall_ms(&authorizer->context->env->clock) >= atomic_load(&authorizer->next_expiry_ms)) {
        atomic_store(&authorizer->next_expiry_ms, UINT64_MAX);
        authorizer->expiry_count++;
    }
    return gateway_user_cache_tick(authorizer->cache, now_us);
}

/* Returns whether the user list has never been loaded. Thread-safe. */
static bool is_loading(const struct gateway_authorizer *authorizer)
{
    return gateway_user_cache_fresh_until_us(authorizer->cache) == 0;
}

/* ---- Access checks ---- */

/* Verifies the token of a built-in user, unless that has been done. Returns NK_NOT_FOUND if the
 * caller needs the user list, or the error of an invalid proof of the cluster secret. */
static enum nk_err verify_built_in(const struct nk_service_context *context,
                                   const struct gateway_caller *caller,
                                   enum gateway_credential_kind *out_kind)
{
    enum gateway_credential_kind kind = caller->credential.kind;
    if (caller->token[0] == '\0' || kind == GATEWAY_CREDENTIAL_HASHED) {
        return NK_NOT_FOUND;
    }
    if (kind == GATEWAY_CREDENTIAL_UNVERIFIED) {
        bool is_root =
            context->admin_token != NULL && nk_token_equal(caller->token, context->admin_token);
        enum nk_err err = is_root ? NK_OK
                                  : nk_proof_check(context->secret,
                                                   nk_wall_ms(&context->env->clock), caller->token);
        if (err != NK_OK) {
            return err;
        }
        kind = is_root ? GATEWAY_CREDENTIAL_ROOT : GATEWAY_CREDENTIAL_SECRET;
    }
    *out_kind = kind;
    return NK_OK;
}

/* Returns whether a permission depends on the check for users. Operators never wait for that check,
 * because they may have to repair the system shard. */
static bool awaits_user_check(enum gateway_user_check check, enum gateway_permission permission)
{
    return gateway_permission_is_for_keyspace(permission)
               ? check == GATEWAY_USER_CHECK_PENDING || check == GATEWAY_USER_CHECK_PROVISIONAL
               : check == GATEWAY_USER_CHECK_PENDING &&
                     gateway_permission_is_for_native_keys(permission);
}

bool gateway_authorizer_awaits_users(const struct gateway_authorizer *authorizer,
                                     const struct gateway_caller *caller,
                                     enum gateway_permission permission)
{
    enum gateway_credential_kind kind;
    return is_loading(authorizer)
               ? verify_built_in(authorizer->context, caller, &kind) == NK_NOT_FOUND
               : awaits_user_check(gateway_user_cache_check(authorizer->cache), permission);
}

static enum nk_err audit_denial(const struct gateway_authorizer *authorizer,
                                const struct access_check *check, enum nk_err err,
                                const char *reason)
{
    nk_audit(authorizer->context->audit,
             &(struct nk_audit_event){
                 .check = err == NK_DENIED ? NK_AUDIT_AUTHORIZATION : NK_AUDIT_AUTHENTICATION,
                 .user = check->user,
                 .address = check->caller->address,
                 .action = check->action,
                 .reason = reason,
             });
    return err;
}

static enum nk_err deny_access(const struct gateway_authorizer *authorizer,
                               const struct access_check *check, enum nk_err err,
                               const char *reason, struct nk_text *text)
{
    nk_text_add(text, reason);
    return audit_denial(authorizer, check, err, reason);
}

/* Returns whether the range can contain only one key, like that of a watch on a key. */
static bool is_single_key(struct nk_key_range range)
{
    return range.end.size == range.start.size + 1 && range.end.data[range.start.size] == 0 &&
           nk_bytes_starts_with(range.end, range.start);
}

/* Returns whether the range contains exactly the keys that start with a nonempty prefix. */
static bool is_prefix(struct nk_key_range range)
{
    struct nk_key_bound storage;
    return range.start.size > 0 && range.start.size <= NK_KEY_BYTES_MAX &&
           nk_bytes_equal(range.end, nk_key_range_of_prefix(range.start, &storage).end);
}

static void add_quoted_key(struct nk_text *text, struct nk_bytes key)
{
    nk_text_add(text, "\"");
    size_t end = text->size + QUOTED_KEY_CHARS;
    size_t i = 0;
    for (; i < key.size && text->size < end && !text->truncated; i++) {
        if (key.data[i] == '"') {
            nk_text_add(text, "\\x22");
        } else {
            nk_text_add_escaped(text, nk_bytes_of(key.data + i, 1));
        }
    }
    nk_text_add(text, i < key.size ? "\"..." : "\"");
}

/* Appends the key or the range of a check, unless it is empty. */
static void add_denied_keys(struct nk_text *text, const struct access_check *check)
{
    const struct nk_key_range *range = check->range;
    if (range == NULL ? check->key.size == 0
                      : range->end.size > 0 && nk_bytes_equal(range->start, range->end)) {
        return;
    }
    nk_text_add(text, range != NULL && is_prefix(*range) ? ": prefix " : ": ");
    add_quoted_key(text, range != NULL ? range->start : check->key);
    if (range == NULL || is_single_key(*range) || is_prefix(*range)) {
        return;
    }
    if (range->end.size == 0) {
        nk_text_add(text, " to the end");
    } else {
        nk_text_add(text, " to ");
        add_quoted_key(text, range->end);
    }
}

/* Appends the reason why a user lacks a permission, if the user might not expect the denial. */
static void add_denial_advice(struct nk_text *text, const struct access_check *check,
                              const struct gateway_user *user)
{
    if (user->admin && check->permission == GATEWAY_PERMISSION_ALL_KEYSPACES) {
        nk_text_add(text, ", which may include the keyspaces of tenants");
    }
    if (user->anonymous && check->caller->certificate_name[0] != '\0') {
        nk_text_add(text, ", and no user has the certificate of ");
        nk_text_add_escaped(text, nk_bytes_of_string(check->caller->certificate_name));
    } else if (user->anonymous) {
        nk_text_add(text, "; provide a token, a client certificate or the cluster secret");
    } else if (user->keyspace[0] != '\0' &&
               gateway_permission_is_for_native_keys(check->permission)) {
        nk_text_add(text, "; the user is bound to a keyspace and must use an etcd client");
    }
}

static enum nk_err authorize_user(const struct gateway_authorizer *authorizer,
                                  struct access_check *check, const struct gateway_user_ref *ref,
                                  struct nk_text *text)
{
    const struct gateway_user *user = ref->user;
    enum gateway_user_check user_check = gateway_user_cache_check(authorizer->cache);
    if (user_check == GATEWAY_USER_CHECK_FAILED && check->permission != GATEWAY_PERMISSION_VIEW) {
        nk_text_add(text, GATEWAY_NO_SECRET_TEXT);
        return NK_UNAVAILABLE;
    }
    if (awaits_user_check(user_check, check->permission)) {
        nk_text_add(text, "NOT_LEADER: this gateway has not reached the system shard yet");
        return NK_UNAVAILABLE;
    }
    memcpy(check->user, user->name, sizeof check->user);
    if (user->is_unconfirmed && gateway_permission_is_for_keyspace(check->permission)) {
        enum nk_err err =
            deny_access(authorizer, check, NK_DENIED,
                        "this user is unconfirmed after a recovery or a restore", text);
        nk_text_printf(text, "; an administrator must run norikvctl user set %s --confirm-keyspace",
                       user->name);
        return err;
    }
    if (ref->is_orphaned && gateway_permission_is_for_keyspace(check->permission)) {
        return deny_access(authorizer, check, NK_DENIED,
                           "the keyspace of this user no longer exists", text);
    }
    bool is_permitted = check->range != NULL
                            ? gateway_user_may_access_range(user, check->permission, *check->range)
                            : gateway_user_has_permission(user, check->permission, check->key);
    if (is_permitted &&
        (check->keyspace == NULL || strcmp(check->keyspace, gateway_user_keyspace(user)) == 0)) {
        return NK_OK;
    }
    if (check->permission == GATEWAY_PERMISSION_MANAGE_USERS &&
        authorizer->context->secret == NULL) {
        return deny_access(authorizer, check, NK_CONFLICT,
                           "users are disabled because this gateway has no cluster.secret_file",
                           text);
    }
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text message;
    nk_text_init(&message, reason, sizeof reason);
    nk_text_printf(&message, "%s may not %s", user->name,
                   check->denied_action != NULL ? check->denied_action
                                                : actions[check->permission]);

    /* Only the client's message has the key, because the audit log must not contain keys. */
    nk_text_add(text, reason);
    add_denied_keys(text, check);
    add_denial_advice(text, check, user);
    add_denial_advice(&message, check, user);
    return audit_denial(authorizer, check, user->anonymous ? NK_UNAUTHENTICATED : NK_DENIED,
                        reason);
}

/* Returns whether a credential with this expiration time, or 0 for none, is still valid. If it is
 * valid, schedules a new generation for the time at which it expires. Thread-safe. */
static bool accept_until(struct gateway_authorizer *authorizer, uint64_t expires_ms)
{
    if (expires_ms == 0) {
        return true;
    }
    if (nk_wall_ms(&authorizer->context->env->clock) >= expires_ms) {
        return false;
    }
    uint64_t next_ms = atomic_load(&authorizer->next_expiry_ms);
    while (expires_ms < next_ms &&
           !atomic_compare_exchange_weak(&authorizer->next_expiry_ms, &next_ms, expires_ms)) {
    }
    return true;
}

/* Sets the user of a caller that needs the user list, and whose credential has been hashed. */
static void set_listed_user(struct gateway_authorizer *authorizer, struct gateway_caller *caller)
{
    struct gateway_user_ref ref = gateway_user_table_find(authorizer->table, caller);
    const struct gateway_user *user = ref.user;
    bool is_valid =
        user != NULL && accept_until(authorizer, user->expires_ms) &&
        gateway_user_has_permission(user, GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0});
    if (is_valid) {
        caller->user = user->id;
        caller->tenant = user->tenant;
    }
    gateway_user_ref_release(&ref);
}

void gateway_authorizer_attribute(struct gateway_authorizer *authorizer,
                                  struct gateway_caller *caller)
{
    if (authorizer->context->secret == NULL) {
        caller->user = caller->tenant = NK_USER_ID_ANONYMOUS;
        return;
    }
    caller->user = caller->tenant = NK_USER_ID_UNKNOWN;
    if (!accept_until(authorizer, caller->certificate_expires_ms)) {
        return;
    }
    enum nk_err err = verify_built_in(authorizer->context, caller, &caller->credential.kind);
    if (err == NK_OK) {
        bool is_root = caller->credential.kind == GATEWAY_CREDENTIAL_ROOT;
        caller->user = gateway_user_id_of(is_root ? NK_USER_ROOT : NK_USER_SECRET, true);
        caller->tenant = caller->user;
    } else if (err == NK_NOT_FOUND) {
        caller->credential = gateway_credential_of(caller);
        set_listed_user(authorizer, caller);
    }
}

void gateway_authorizer_audit_limit(struct gateway_authorizer *authorizer,
                                    const struct gateway_caller *caller, const char *reason)
{
    /* The action is constant, so that the requests of a user from one host are combined. */
    struct nk_audit_event event = {.check = NK_AUDIT_LIMIT,
                                   .address = caller->address,
                                   .action = "key-value request",
                                   .reason = reason};
    struct gateway_user_ref ref = gateway_user_table_find(authorizer->table, caller);
    if (authorizer->context->secret == NULL) {
        event.user = NK_USER_ANONYMOUS;
    } else if (ref.user != NULL) {
        event.user = ref.user->name;
    }
    nk_audit(authorizer->context->audit, &event);
    gateway_user_ref_release(&ref);
}

static enum nk_err deny_certificate(const struct gateway_authorizer *authorizer,
                                    const struct access_check *check, struct nk_text *text)
{
    const struct nk_certificate_origin *origin = &check->caller->certificate_origin;
    if (origin->source == NK_ISSUER_POSTPONED) {
        nk_text_printf(text, "NOT_LEADER: %s", origin->defect);
        return NK_UNAVAILABLE;
    }
    if (origin->defect != NULL) {
        return deny_access(authorizer, check, NK_UNAUTHENTICATED, origin->defect, text);
    }
    const char *name = check->caller->certificate_name;
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text message;
    nk_text_init(&message, reason, sizeof reason);
    nk_text_add(&message, "no user has the certificate of ");
    nk_text_add_escaped(&message, nk_bytes_of_string(name[0] != '\0' ? name : "this client"));
    char digits[2 * NK_FINGERPRINT_BYTES + 1];
    nk_hex_encode(nk_bytes_of(origin->signer, NK_FINGERPRINT_BYTES), digits);
    nk_text_printf(&message, " from the %s %.*s",
                   origin->is_indirect ? "intermediate authority" : "issuer",
                   NK_FINGERPRINT_SHORT_DIGITS, digits);
    enum nk_err err = deny_access(authorizer, check, NK_UNAUTHENTICATED, reason, text);
    nk_text_add(
        text,
        origin->is_indirect
            ? "; pass the intermediate to norikvctl user add, rotate or add-issuer with --issuer"
            : "; provide a token, or add the user with norikvctl user add --certificate "
              "and --secret-file");
    return err;
}

static const char *advise_on_unknown_token(const struct nk_service_context *context,
                                           const struct gateway_caller *caller)
{
    if (caller->is_scrape) {
        return context->metrics_token != NULL
                   ? "; use the token in this node's auth.metrics_token_file, or that of a user"
                   : "; use the token of a user, or set auth.metrics_token_file on this node";
    }
    return context->metrics_token != NULL && nk_token_equal(caller->token, context->metrics_token)
               ? "; the metrics token is valid only for monitoring routes, such as /metrics"
               : "; use a token that was issued by this cluster and has not been rotated";
}

/* Identifies the caller. On success, the identity must be released. */
static enum nk_err authenticate(struct gateway_authorizer *authorizer, struct access_check *check,
                                struct gateway_identity *out_identity, struct nk_text *text)
{
    static const struct gateway_user root = {.name = NK_USER_ROOT, .admin = true};
    static const struct gateway_user secret_user = {.name = NK_USER_SECRET, .admin = true};
    static const struct gateway_caller anonymous_caller;
    const struct nk_service_context *context = authorizer->context;

    /* The certificate admits the client to the port, so it must be valid even if the client sends a
     * token or the cluster has no users. */
    if (!accept_until(authorizer, check->caller->certificate_expires_ms)) {
        return deny_access(authorizer, check, NK_UNAUTHENTICATED,
                           "the client certificate has expired", text);
    }
    const struct gateway_caller *caller =
        context->secret != NULL ? check->caller : &anonymous_caller;
    enum gateway_credential_kind kind;
    enum nk_err verified = verify_built_in(context, caller, &kind);
    if (verified == NK_OK) {
        *out_identity = (struct gateway_identity){
            .caller = check->caller,
            .ref.user = kind == GATEWAY_CREDENTIAL_ROOT ? &root : &secret_user};
        return NK_OK;
    }
    if (verified != NK_NOT_FOUND) {
        return deny_access(authorizer, check, NK_UNAUTHENTICATED,
                           verified == NK_EXPIRED
                               ? "the cluster secret token has expired; check that the "
                                 "clocks differ by less than 5 minutes"
                               : "the cluster secret does not match",
                           text);
    }
    if (context->secret != NULL &&
        nk_mono_us(&context->env->clock) >= gateway_user_cache_fresh_until_us(authorizer->cache)) {
        nk_text_add(text, is_loading(authorizer)
                              ? "NOT_LEADER: this gateway has not loaded the user list yet"
                              : "NOT_LEADER: this gateway's user list is stale");
        nk_text_add(text,
                    "; the token of root and the cluster secret work without the system shard");
        return NK_UNAVAILABLE;
    }
    struct gateway_user_ref ref = gateway_user_table_find(authorizer->table, caller);
    const struct gateway_user *user = ref.user;
    if (user == NULL && caller->token[0] == '\0') {
        return deny_certificate(authorizer, check, text);
    }
    if (user == NULL) {
        enum nk_err err = deny_access(authorizer, check, NK_UNAUTHENTICATED, "unknown token", text);
        nk_text_add(text, advise_on_unknown_token(context, caller));
        return err;
    }
    if (!accept_until(authorizer, user->expires_ms)) {
        memcpy(check->user, user->name, sizeof check->user);
        gateway_user_ref_release(&ref);
        enum nk_err err =
            deny_access(authorizer, check, NK_UNAUTHENTICATED, "the token has expired", text);
        nk_text_add(text, "; use the user's newest token, or ask an administrator to issue a new "
                          "token with norikvctl user rotate");
        return err;
    }
    *out_identity = (struct gateway_identity){.caller = check->caller, .ref = ref};
    return NK_OK;
}

void gateway_identity_release(struct gateway_identity *identity)
{
    gateway_user_ref_release(&identity->ref);
    *identity = (struct gateway_identity){0};
}

static enum nk_err authenticate_and_authorize(struct gateway_authorizer *authorizer,
                                              struct access_check *check, struct nk_text *text)
{
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, check, &identity, text);
    if (err == NK_OK) {
        err = authorize_user(authorizer, check, &identity.ref, text);
        gateway_identity_release(&identity);
    }
    return err;
}

enum nk_err gateway_authorizer_identify(struct gateway_authorizer *authorizer,
                                        const struct gateway_caller *caller,
                                        struct gateway_identity *out_identity, struct nk_text *text)
{
    struct access_check check = {
        .caller = caller, .permission = GATEWAY_PERMISSION_VIEW, .action = "access keys"};
    check.denied_action = check.action;
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    if (err == NK_OK) {
        err = authorize_user(authorizer, &check, &identity.ref, text);
    }
    if (err == NK_OK) {
        *out_identity = identity;
    } else {
        gateway_identity_release(&identity);
    }
    return err;
}

enum nk_err gateway_authorizer_caller_json(struct gateway_authorizer *authorizer,
                                           const struct gateway_caller *caller, struct nk_buf *out,
                                           struct nk_text *text)
{
    struct gateway_identity identity = {0};
    enum nk_err err = gateway_authorizer_identify(authorizer, caller, &identity, text);
    if (err == NK_OK) {
        gateway_user_json(identity.ref.user, out);
        gateway_identity_release(&identity);
    }
    return err;
}

enum nk_err gateway_authorizer_check(struct gateway_authorizer *authorizer,
                                     const struct gateway_caller *caller,
                                     enum gateway_permission permission, struct nk_bytes key,
                                     struct nk_text *text)
{
    struct access_check check = {
        .caller = caller, .permission = permission, .key = key, .action = actions[permission]};
    return authenticate_and_authorize(authorizer, &check, text);
}

enum nk_err gateway_authorizer_check_range(struct gateway_authorizer *authorizer,
                                           const struct gateway_caller *caller,
                                           struct nk_key_range range, struct nk_text *text)
{
    struct access_check check = {.caller = caller,
                                 .permission = GATEWAY_PERMISSION_READ,
                                 .range = &range,
                                 .action = is_single_key(range) ? actions[GATEWAY_PERMISSION_READ]
                                                                : "read this entire range"};
    check.denied_action = check.action;
    return authenticate_and_authorize(authorizer, &check, text);
}

/* ---- Keyspaces ---- */

struct gateway_user_table *gateway_authorizer_table(const struct gateway_authorizer *authorizer)
{
    return authorizer->table;
}

bool gateway_authorizer_find_keyspace(struct gateway_authorizer *authorizer, const char *name,
                                      struct gateway_keyspace *out_keyspace)
{
    return gateway_user_table_find_keyspace(authorizer->table, name, out_keyspace);
}

uint64_t gateway_authorizer_quota_bytes(struct gateway_authorizer *authorizer, const char *keyspace)
{
    struct gateway_keyspace found;
    return gateway_authorizer_find_keyspace(authorizer, keyspace, &found) ? found.quota_bytes : 0;
}

/* etcd's gRPC proxy caches responses regardless of the user, and sends the calls of all its clients
 * over one connection. A second tenant would receive the values of the first. Renewals of leases
 * have no account and are exempt, because their responses are never cached. */
static enum nk_err bind_connection(const struct gateway_authorizer *authorizer,
                                   const struct access_check *check, const char *keyspace,
                                   struct nk_text *text)
{
    const struct gateway_caller *caller = check->caller;
    if (!caller->is_grpc || caller->account == NULL ||
        authorizer->context->config->auth.shared_connections ||
        nk_account_bind_keyspace(caller->account, nk_xxh64(nk_bytes_of_string(keyspace), 0) | 1)) {
        return NK_OK;
    }
    (void)deny_access(authorizer, check, NK_DENIED, "this connection serves another keyspace",
                      text);
    nk_text_add(text, "; use a separate connection or proxy for each keyspace, or set "
                      "auth.shared_connections if no proxy caches responses");
    return NK_CONFLICT;
}

enum nk_err gateway_authorizer_select_keyspace(struct gateway_authorizer *authorizer,
                                               const struct gateway_caller *caller,
                                               enum gateway_permission permission,
                                               struct gateway_tenant *out_tenant,
                                               struct nk_text *text)
{
    struct access_check check = {
        .caller = caller, .permission = permission, .action = actions[permission]};
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    err = err == NK_OK ? authorize_user(authorizer, &check, &identity.ref, text) : err;
    if (err == NK_OK) {
        err = bind_connection(authorizer, &check, gateway_user_keyspace(identity.ref.user), text);
    }
    if (err == NK_OK) {
        const struct gateway_user *user = identity.ref.user;
        nk_copy_string(out_tenant->keyspace, sizeof out_tenant->keyspace,
                       gateway_user_keyspace(user));
        out_tenant->keyspace_id = identity.ref.keyspace.id;

        /* The built-in administrators do not come from the table. */
        out_tenant->quota_bytes =
            user->admin ? gateway_authorizer_quota_bytes(authorizer, out_tenant->keyspace)
                        : identity.ref.keyspace.quota_bytes;

        /* Only the empty prefix matches the empty key. */
        out_tenant->is_restricted =
            !gateway_user_has_permission(user, GATEWAY_PERMISSION_KEYSPACE_READ, check.key) ||
            !gateway_user_has_permission(user, GATEWAY_PERMISSION_KEYSPACE_WRITE, check.key);
    }
    gateway_identity_release(&identity);
    return err;
}

bool gateway_authorizer_caller_keyspace(struct gateway_authorizer *authorizer,
                                        const struct gateway_caller *caller,
                                        char out_name[static NK_KEYSPACE_NAME_BYTES_MAX + 1])
{
    static const struct gateway_user built_in = {.admin = true};
    static const struct gateway_caller anonymous_caller;
    if (caller->user == NK_USER_ID_UNKNOWN) {
        return false;
    }
    caller = authorizer->context->secret != NULL ? caller : &anonymous_caller;
    bool is_built_in = caller->credential.kind == GATEWAY_CREDENTIAL_ROOT ||
                       caller->credential.kind == GATEWAY_CREDENTIAL_SECRET;
    struct gateway_user_ref ref = is_built_in ? (struct gateway_user_ref){.user = &built_in}
                                              : gateway_user_table_find(authorizer->table, caller);
    nk_copy_string(out_name, NK_KEYSPACE_NAME_BYTES_MAX + 1,
                   ref.user != NULL && !ref.is_orphaned ? gateway_user_keyspace(ref.user) : "");
    gateway_user_ref_release(&ref);
    return out_name[0] != '\0';
}

enum nk_err gateway_authorizer_check_keyspace(struct gateway_authorizer *authorizer,
                                              const struct gateway_caller *caller,
                                              const char *keyspace,
                                              enum gateway_permission permission,
                                              struct nk_key_range range, struct nk_text *text)
{
    struct access_check check = {.caller = caller,
                                 .permission = permission,
                                 .range = &range,
                                 .keyspace = keyspace,
                                 .action = actions[permission]};
    return authenticate_and_authorize(authorizer, &check, text);
}

enum nk_err gateway_authorizer_check_keys_from(struct gateway_authorizer *authorizer,
                                               const struct gateway_caller *caller,
                                               const char *keyspace,
                                               enum gateway_permission permission,
                                               struct nk_bytes key, struct nk_key_bound *storage,
                                               struct nk_bytes *out_end, struct nk_text *text)
{
    NK_ASSERT(permission == GATEWAY_PERMISSION_KEYSPACE_READ ||
              permission == GATEWAY_PERMISSION_KEYSPACE_WRITE);
    struct access_check check = {.caller = caller,
                                 .permission = permission,
                                 .key = key,
                                 .keyspace = keyspace,
                                 .action = actions[permission]};
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    if (err != NK_OK) {
        return err;
    }
    err = authorize_user(authorizer, &check, &identity.ref, text);
    if (err == NK_OK) {
        struct nk_key_range granted;
        bool is_granted =
            gateway_user_find_granted_range(identity.ref.user, permission, key, storage, &granted);
        NK_ASSERT(is_granted);
        *out_end = granted.end;
    }
    gateway_identity_release(&identity);
    return err;
}

/* ---- Requests ---- */

/* Returns the permission that a Restore call requires. Anonymous clients may neither start a full
 * restore, which replaces the users, nor restore a keyspace, nor declare that they could read the
 * keys of a backup. A restore of a range writes only native keys. */
static enum gateway_permission restore_permission(struct nk_bytes message)
{
    bool has_range = false;
    bool has_shards = false;
    bool assumes_access = false;
    size_t position = 0;
    struct wire_field field;
    while (wire_next(message, &position, &field) == NK_OK) {
        has_range |= field.number == RESTORE_RANGE_FIELD;

        /* A packed list of shards may be empty, in which case it selects nothing. */
        has_shards |= field.number == RESTORE_SHARDS_FIELD &&
                      (field.type != WIRE_BYTES || field.bytes.size > 0);
        assumes_access |= field.number == RESTORE_ASSUME_FIELD;
    }
    if (assumes_access || (!has_range && !has_shards)) {
        return GATEWAY_PERMISSION_MANAGE_USERS;
    }
    return has_shards ? GATEWAY_PERMISSION_ALL_KEYSPACES : GATEWAY_PERMISSION_ADMIN;
}

/* Returns whether a well-formed request names `keyspace`. Like protobuf-c, it uses the last
 * occurrence of the field. */
static bool names_keyspace(struct nk_bytes message, const char *keyspace)
{
    bool matches = false;
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number == KEYSPACE_NAME_FIELD) {
            matches = field.type == WIRE_BYTES && field.bytes.size > 0 &&
                      nk_bytes_equal(field.bytes, nk_bytes_of_string(keyspace));
        }
    }
    return matches && err == NK_NOT_FOUND;
}

/* Returns the permission that `user` needs for an Admin call. */
static enum gateway_permission required_permission(const struct gateway_authorizer *authorizer,
                                                   const struct gateway_request *request,
                                                   const struct gateway_user *user)
{
    enum gateway_permission permission = gateway_operation_of(request->op)->permission;
    if (permission != GATEWAY_PERMISSION_ALL_KEYSPACES) {
        return permission;
    }

    /* Without a secret, no client can authenticate. */
    if (authorizer->context->secret == NULL) {
        return GATEWAY_PERMISSION_ADMIN;
    }
    if (request->op == GATEWAY_OP_RESTORE) {
        return restore_permission(request->message);
    }
    bool affects_own_keyspace =
        (request->op == GATEWAY_OP_DELETE_KEYSPACE || request->op == GATEWAY_OP_IMPORT_KEYSPACE) &&
        names_keyspace(request->message, user->keyspace);
    return affects_own_keyspace ? GATEWAY_PERMISSION_ADMIN : permission;
}

/* Returns whether a request gives a user the token of root, with which that user would be root. */
static bool reuses_root_token(const struct gateway_authorizer *authorizer,
                              const struct gateway_request *request)
{
    const char *token = authorizer->context->admin_token;
    if (token == NULL ||
        (request->op != GATEWAY_OP_ADD_USER && request->op != GATEWAY_OP_ROTATE_USER)) {
        return false;
    }
    uint8_t hash[NK_TOKEN_HASH_BYTES];
    nk_token_hash(nk_bytes_of_string(token), hash);
    bool found = false;
    struct wire_field field;
    for (size_t position = 0; wire_next(request->message, &position, &field) == NK_OK;) {
        found |= field.number == USER_TOKEN_FIELD && field.type == WIRE_BYTES &&
                 nk_bytes_equal(field.bytes, nk_bytes_of(hash, sizeof hash));
    }
    return found;
}

enum nk_err gateway_authorizer_check_admin(struct gateway_authorizer *authorizer,
                                           struct gateway_request *request, struct nk_text *text)
{
    struct access_check check = {.caller = &request->caller,
                                 .action = gateway_operation_of(request->op)->name};
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    if (err == NK_OK) {
        check.permission = required_permission(authorizer, request, identity.ref.user);
        err = authorize_user(authorizer, &check, &identity.ref, text);
        gateway_identity_release(&identity);
    }
    if (err == NK_OK && reuses_root_token(authorizer, request)) {
        nk_text_add(text, "this is the token of root; give the user a token of its own");
        err = NK_INVALID;
    }
    if (err != NK_OK) {
        return err;
    }
    struct nk_buf action = {0};
    if (!audit_action_format(request->op, request->message, &action)) {
        nk_text_add(text, "the request is malformed");
        err = NK_INVALID;
    }

    /* Status queries are not audited, like other requests that only view the cluster. */
    if (err == NK_OK && check.permission != GATEWAY_PERMISSION_VIEW) {
        bool anonymous = strcmp(check.user, NK_USER_ANONYMOUS) == 0;
        request->user = anonymous ? 0 : nk_xxh64(nk_bytes_of_string(check.user), 0);
        nk_audit(authorizer->context->audit,
                 &(struct nk_audit_event){.check = NK_AUDIT_ALLOWED,
                                          .user = check.user,
                                          .address = request->caller.address,
                                          .action = (const char *)action.data});
    }
    nk_buf_deinit(&action);
    return err;
}

bool gateway_authorizer_permits(struct gateway_authorizer *authorizer,
                                const struct gateway_request *request, enum gateway_op op)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct gateway_identity identity = {0};
    bool permitted =
        gateway_authorizer_identify(authorizer, &request->caller, &identity, &ignored) == NK_OK &&
        gateway_user_has_permission(identity.ref.user, gateway_operation_of(op)->permission,
                                    (struct nk_bytes){0});
    gateway_identity_release(&identity);
    return permitted;
}

/* Replaces the idempotency key of a request with `key`, which must be shorter than 128 bytes. The
 * field is appended to the message a second time, because protobuf parsers use the last occurrence
 * of a field. */
static void replace_idempotency_key(struct gateway_request *request, struct nk_bytes key)
{
    uint8_t number = gateway_operation_of(request->op)->fields.idempotency_key;

    /* The tag and the length are each encoded in a single byte. */
    NK_ASSERT(number > 0 && number < 16 && key.size < 128);
    const uint8_t head[] = {(uint8_t)(number << 3 | WIRE_BYTES), (uint8_t)key.size};
    nk_buf_reserve(&request->rewritten, request->message.size + sizeof head + key.size);
    nk_buf_append(&request->rewritten, request->message);
    nk_buf_append(&request->rewritten, nk_bytes_of(head, sizeof head));
    nk_buf_append(&request->rewritten, key);
    request->message = nk_buf_bytes(&request->rewritten);
}

/* Scopes the idempotency key to the user. The new key is the byte 0xFF followed by a hash of the
 * user name and the original key. A client cannot forge such a key, because 0xFF is not valid
 * UTF-8. */
static void scope_idempotency_key(struct gateway_request *request, const char *user,
                                  struct nk_bytes key)
{
    char scoped_key[NK_USER_NAME_BYTES_MAX + 1 + NK_IDEMPOTENCY_KEY_BYTES_MAX + 1];
    uint8_t hash[NK_TOKEN_HASH_BYTES];
    char new_key[1 + 2 * sizeof hash + 1] = "\xFF";
    (void)snprintf(scoped_key, sizeof scoped_key, "%s %.*s", user, (int)key.size,
                   (const char *)key.data);
    nk_token_hash(nk_bytes_of_string(scoped_key), hash);
    nk_hex_encode(nk_bytes_of(hash, sizeof hash), new_key + 1);
    replace_idempotency_key(request, nk_bytes_of_string(new_key));
}

enum nk_err gateway_authorizer_check_key_value(struct gateway_authorizer *authorizer,
                                               struct gateway_request *request, struct nk_bytes key,
                                               struct nk_bytes idempotency_key,
                                               struct nk_text *text)
{
    struct access_check check = {.caller = &request->caller,
                                 .action = actions[gateway_operation_of(request->op)->permission]};
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    if (err == NK_OK) {
        err = gateway_authorizer_check_key_value_as(authorizer, &identity, request, key,
                                                    idempotency_key, text);
        gateway_identity_release(&identity);
    }
    return err;
}

enum nk_err gateway_authorizer_check_key_value_as(struct gateway_authorizer *authorizer,
                                                  const struct gateway_identity *identity,
                                                  struct gateway_request *request,
                                                  struct nk_bytes key,
                                                  struct nk_bytes idempotency_key,
                                                  struct nk_text *text)
{
    enum gateway_permission permission = gateway_operation_of(request->op)->permission;
    struct access_check check = {.caller = identity->caller,
                                 .permission = permission,
                                 .key = key,
                                 .action = actions[permission]};
    enum nk_err err = authorize_user(authorizer, &check, &identity->ref, text);
    if (err == NK_OK && idempotency_key.size > 0 && !identity->ref.user->anonymous) {
        scope_idempotency_key(request, check.user, idempotency_key);
    }
    return err;
}

enum nk_err gateway_authorizer_check_txn(struct gateway_authorizer *authorizer,
                                         struct gateway_request *request,
                                         const struct gateway_txn *txn,
                                         struct nk_bytes *idempotency_key, struct nk_text *text)
{
    struct gateway_identity identity = {0};
    enum nk_err err = gateway_authorizer_identify(authorizer, &request->caller, &identity, text);
    if (err != NK_OK) {
        return err;
    }
    bool may_write = false;
    for (size_t i = 0; i < txn->count && err == NK_OK; i++) {
        enum gateway_permission permission = gateway_operation_of(txn->ops[i].op)->permission;
        struct access_check check = {.caller = &request->caller,
                                     .permission = permission,
                                     .key = txn->ops[i].key,
                                     .action = actions[permission]};
        err = authorize_user(authorizer, &check, &identity.ref, text);
        if (err != NK_OK) {
            nk_text_printf(text, " (ops[%zu])", i);
        }
        may_write = may_write || gateway_user_has_permission(identity.ref.user,
                                                             GATEWAY_PERMISSION_WRITE, check.key);
    }
    if (err == NK_OK && idempotency_key->size > 0) {
        if (!may_write) {
            /* The transaction consists of checks, so it is safe to repeat. Storing its outcome
             * would let a reader fill the disk. */
            *idempotency_key = (struct nk_bytes){0};
        } else if (!identity.ref.user->anonymous) {
            scope_idempotency_key(request, identity.ref.user->name, *idempotency_key);
        }
    }
    gateway_identity_release(&identity);
    return err;
}
