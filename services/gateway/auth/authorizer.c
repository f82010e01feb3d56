#include "services/gateway/auth/authorizer.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/service/shared_bytes.h"
#include "common/registry/users.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/auth/audit_action.h"
#include "services/gateway/auth/users.h"
#include "common/service/copy_string.h"
#include "proto/wire.h"

/* The fields of a Restore request that determine the required permission. */
#define RESTORE_RANGE_FIELD     4
#define RESTORE_SHARDS_FIELD    7
#define RESTORE_ASSUME_FIELD    10

/* The field that names the keyspace in a DeleteKeyspace or ImportKeyspace request. */
#define KEYSPACE_NAME_FIELD     1

/* The interval at which the metrics of expiring tokens are updated. */
#define TOKEN_COUNT_INTERVAL_US NK_US_PER_SEC

/* A denial truncates a key after about this many characters, so that the advice after it fits. */
#define QUOTED_KEY_CHARS        40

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

/* What a gateway without a cluster secret knows about the users, whom it could not authenticate. */
enum user_check {
    USER_CHECK_PENDING,

    /* The system shard has no leader, and one of its replicas has no users. That suffices for
     * native keys, because they do not depend on the user. The etcd API waits for the leader. */
    USER_CHECK_PROVISIONAL,

    /* The cluster has no users, or the gateway has a secret. */
    USER_CHECK_PASSED,
    USER_CHECK_FAILED,
};

struct gateway_authorizer {
    const struct nk_service_context *context;
    struct nk_calls *calls;

    /* The user table (users.h), which any thread may read. */
    struct nk_shared_bytes table;

    /* The time at which the table becomes stale, or 0 if it has never been loaded. */
    _Atomic uint64_t fresh_until_us;

    /* Any thread may read the result of the check. */
    _Atomic enum user_check user_check;

    /* Incremented whenever an authorization decision may have changed. */
    uint64_t generation;

    /* The earliest Unix time at which an accepted token or certificate expires, or UINT64_MAX. Any
     * thread may lower it. */
    _Atomic uint64_t next_expiry_ms;

    /* The metrics registry points to these gauges. */
    struct nk_gauge expiring_tokens;
    struct nk_gauge expired_tokens;
    uint64_t next_count_us;

    /* Whether the user table was up to date at the last tick. */
    bool current;

    /* The version of the record from which the table was built. */
    uint64_t term;
    uint64_t index;
    struct nk_call call;
    struct nk_buf request;
    bool poll_in_progress;

    /* Set if the current or next poll accepts the response of any replica. */
    bool poll_is_stale;

    uint64_t poll_started_us;
    uint64_t next_poll_us;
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

/* ---- User cache ---- */

/* Returns whether the user list has never been loaded. Thread-safe. */
static bool is_loading(const struct gateway_authorizer *authorizer)
{
    return atomic_load(&authorizer->fresh_until_us) == 0;
}

static void publish_user_table(struct gateway_authorizer *authorizer,
                               const Norikv__Internal__V1__UserList *list)
{
    const struct nk_service_context *context = authorizer->context;
    struct nk_buf table = {0};
    gateway_users_build(list, context->config->auth.required, &table);
    nk_shared_bytes_set(&authorizer->table, nk_buf_bytes(&table));
    const struct gateway_caller anonymous_caller = {.token = ""};
    nk_audit_set_insecure(context->audit, NK_PROTECTION_AUTH,
                          context->exposed &&
                              gateway_users_find(nk_buf_bytes(&table), &anonymous_caller)->admin);
    nk_buf_deinit(&table);
    authorizer->generation++;
}

static void register_token_gauge(struct nk_registry *registry, const char *state,
                                 struct nk_gauge *gauge)
{
    struct nk_metric metric = {
        .name = "gateway_user_tokens",
        .help = "Number of users whose token is expiring or has expired. A token is expiring if it "
                "is in the last quarter of its lifetime and expires within 14 days. Tokens that "
                "have been rotated are not counted.",
        .labels = {{"state", state}},
    };
    (void)nk_registry_add_gauge(registry, &metric, gauge);
}

void gateway_authorizer_open(const struct nk_service_context *context, struct nk_calls *calls,
                             struct gateway_authorizer **out_authorizer)
{
    struct gateway_authorizer *authorizer = nk_alloc(sizeof *authorizer);
    *authorizer = (struct gateway_authorizer){.context = context, .calls = calls, .generation = 1};
    nk_shared_bytes_init(&authorizer->table);
    atomic_store(&authorizer->next_expiry_ms, UINT64_MAX);
    register_token_gauge(context->metrics, "expiring", &authorizer->expiring_tokens);
    register_token_gauge(context->metrics, "expired", &authorizer->expired_tokens);
    atomic_store(&authorizer->user_check, USER_CHECK_PASSED);
    if (context->secret == NULL) {
        publish_user_table(authorizer,
                           &(Norikv__Internal__V1__UserList)NORIKV__INTERNAL__V1__USER_LIST__INIT);
        atomic_store(&authorizer->fresh_until_us, UINT64_MAX);
        authorizer->current = true;

        /* Only a gateway that is embedded in a test has no audit log. */
        if (context->audit != NULL) {
            atomic_store(&authorizer->user_check, USER_CHECK_PENDING);
        } else {
            authorizer->next_poll_us = UINT64_MAX;
        }
    }
    *out_authorizer = authorizer;
}

void gateway_authorizer_close(struct gateway_authorizer **authorizer)
{
    nk_shared_bytes_deinit(&(*authorizer)->table);
    nk_buf_deinit(&(*authorizer)->request);
    nk_free(*authorizer);
    *authorizer = NULL;
}

uint64_t gateway_authorizer_generation(const struct gateway_authorizer *authorizer)
{
    return authorizer->generation;
}

bool gateway_authorizer_is_current(const struct gateway_authorizer *authorizer)
{
    return authorizer->current;
}

/* Updates the table of users from a GetResponse. Returns true if the table is now current. */
static bool update_users(struct gateway_authorizer *authorizer, struct nk_bytes response,
                         struct nk_arena *arena)
{
    const Norikv__V1__GetResponse *found =
        (const void *)nk_unpack(&norikv__v1__get_response__descriptor, response, arena);
    if (found == NULL) {
        return false;
    }
    uint64_t term = found->version != NULL ? found->version->term : 0;
    uint64_t index = found->version != NULL ? found->version->index : 0;
    if (atomic_load(&authorizer->fresh_until_us) != 0 && term == authorizer->term &&
        index == authorizer->index) {
        return true;
    }
    struct nk_bytes value = nk_bytes_of(found->value.data, found->value.len);
    const Norikv__Internal__V1__UserList *list =
        (const void *)nk_unpack(&norikv__internal__v1__user_list__descriptor, value, arena);
    if (list == NULL) {
        return false;
    }
    publish_user_table(authorizer, list);
    authorizer->term = term;
    authorizer->index = index;
    return true;
}

/* Makes every client an administrator, with the keyspace that the list gives the anonymous user.
 * The list must have no other users. */
static void publish_open_access(struct gateway_authorizer *authorizer,
                                Norikv__Internal__V1__UserList list)
{
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    anonymous.admin = true;
    anonymous.keyspace = list.n_users > 0 ? list.users[0]->keyspace : NULL;
    list.users = (Norikv__V1__User *[]){&anonymous};
    list.n_users = 1;
    publish_user_table(authorizer, &list);
}

/* Decides from a GetResponse whether a gateway without a cluster secret may serve data. */
static void check_for_users(struct gateway_authorizer *authorizer, struct nk_bytes response,
                            struct nk_arena *arena)
{
    const Norikv__V1__GetResponse *found =
        (const void *)nk_unpack(&norikv__v1__get_response__descriptor, response, arena);
    if (found == NULL) {
        return;
    }
    struct nk_bytes value = nk_bytes_of(found->value.data, found->value.len);
    const Norikv__Internal__V1__UserList *list =
        (const void *)nk_unpack(&norikv__internal__v1__user_list__descriptor, value, arena);
    if (list == NULL) {
        return;
    }
    bool has_users = false;
    for (size_t i = 0; i < list->n_users; i++) {
        has_users |= strcmp(list->users[i]->name, NK_USER_ANONYMOUS) != 0;
    }
    if (!has_users) {
        publish_open_access(authorizer, *list);
    }
    nk_audit_set_insecure(authorizer->context->audit, NK_PROTECTION_USERS, has_users);
    atomic_store(&authorizer->user_check, has_users                   ? USER_CHECK_FAILED
                                          : authorizer->poll_is_stale ? USER_CHECK_PROVISIONAL
                                                                      : USER_CHECK_PASSED);
    authorizer->generation++;
    authorizer->next_poll_us = authorizer->poll_is_stale ? 0 : UINT64_MAX;
}

static void handle_users_response(struct nk_call *call, enum nk_err err, const char *,
                                  struct nk_bytes response)
{
    struct gateway_authorizer *authorizer = NK_CONTAINER_OF(call, struct gateway_authorizer, call);
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    if (err == NK_OK && authorizer->context->secret == NULL) {
        check_for_users(authorizer, response, &arena);
    } else if (err == NK_OK && update_users(authorizer, response, &arena)) {
        atomic_store(&authorizer->fresh_until_us,
                     authorizer->poll_started_us +
                         authorizer->context->config->auth.users_max_age_ms * NK_US_PER_MS);
    }
    nk_arena_deinit(&arena);
    authorizer->poll_in_progress = false;
    authorizer->poll_is_stale =
        !authorizer->poll_is_stale && atomic_load(&authorizer->user_check) == USER_CHECK_PENDING;
}

/* While the check for users is pending, the polls alternate between the leader and any replica, so
 * that a cluster without users can restart while its system shard has no quorum. */
static void start_poll(struct gateway_authorizer *authorizer, uint64_t now_us)
{
    const struct nk_config *config = authorizer->context->config;
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = (ProtobufCBinaryData){strlen(NK_USERS_KEY), (uint8_t *)NK_USERS_KEY};
    get.consistency = (char *)(authorizer->poll_is_stale ? "stale_ok" : "");
    nk_buf_clear(&authorizer->request);
    nk_pack(&get.base, &authorizer->request);
    bool alternates = atomic_load(&authorizer->user_check) == USER_CHECK_PENDING;
    authorizer->call = (struct nk_call){
        .callee = NK_CALLEE_LEADER,
        .shard = config->cluster.total_shards,
        .op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET,
        .request = nk_buf_bytes(&authorizer->request),
        .timeout_us = alternates ? 2 * NK_USERS_POLL_INTERVAL_US : UINT64_MAX,
        .done = handle_users_response,
    };
    authorizer->poll_in_progress = true;
    authorizer->poll_started_us = now_us;
    authorizer->next_poll_us = now_us + NK_USERS_POLL_INTERVAL_US;
    nk_call_begin(authorizer->calls, &authorizer->call);
}

static void update_token_gauges(struct gateway_authorizer *authorizer, uint64_t wall_ms)
{
    struct nk_shared_bytes_block *block;
    struct gateway_token_counts counts =
        gateway_users_count_tokens(nk_shared_bytes_ref(&authorizer->table, &block), wall_ms);
    nk_shared_bytes_release(block);
    nk_gauge_set(&authorizer->expiring_tokens, (int64_t)counts.expiring);
    nk_gauge_set(&authorizer->expired_tokens, (int64_t)counts.expired);
}

uint64_t gateway_authorizer_tick(struct gateway_authorizer *authorizer, uint64_t now_us)
{
    /* The new generation causes all open streams to be authorized again, which lowers
     * `next_expiry_ms` to the earliest expiration among the remaining streams. */
    uint64_t wall_ms = nk_wall_ms(&authorizer->context->env->clock);
    if (wall_ms >= atomic_load(&authorizer->next_expiry_ms)) {
        atomic_store(&authorizer->next_expiry_ms, UINT64_MAX);
        authorizer->generation++;
    }
    if (now_us >= authorizer->next_count_us && !is_loading(authorizer)) {
        authorizer->next_count_us = now_us + TOKEN_COUNT_INTERVAL_US;
        update_token_gauges(authorizer, wall_ms);
    }
    bool current = now_us < atomic_load(&authorizer->fresh_until_us) &&
                   atomic_load(&authorizer->user_check) != USER_CHECK_FAILED;
    authorizer->generation += current != authorizer->current;
    authorizer->current = current;
    if (!authorizer->poll_in_progress && now_us >= authorizer->next_poll_us) {
        start_poll(authorizer, now_us);
    }
    return authorizer->poll_in_progress ? UINT64_MAX : authorizer->next_poll_us;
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
static bool awaits_user_check(enum user_check check, enum gateway_permission permission)
{
    return gateway_permission_is_for_keyspace(permission)
               ? check == USER_CHECK_PENDING || check == USER_CHECK_PROVISIONAL
               : check == USER_CHECK_PENDING && gateway_permission_is_for_native_keys(permission);
}

bool gateway_authorizer_awaits_users(const struct gateway_authorizer *authorizer,
                                     const struct gateway_caller *caller,
                                     enum gateway_permission permission)
{
    enum gateway_credential_kind kind;
    return is_loading(authorizer)
               ? verify_built_in(authorizer->context, caller, &kind) == NK_NOT_FOUND
               : awaits_user_check(atomic_load(&authorizer->user_check), permission);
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
                                  struct access_check *check, const struct gateway_user *user,
                                  struct nk_text *text)
{
    enum user_check user_check = atomic_load(&authorizer->user_check);
    if (user_check == USER_CHECK_FAILED && check->permission != GATEWAY_PERMISSION_VIEW) {
        nk_text_add(text, GATEWAY_NO_SECRET_TEXT);
        return NK_UNAVAILABLE;
    }
    if (awaits_user_check(user_check, check->permission)) {
        nk_text_add(text, "NOT_LEADER: this gateway has not reached the system shard yet");
        return NK_UNAVAILABLE;
    }
    memcpy(check->user, user->name, sizeof check->user);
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

/* Returns the user of a caller that needs the user list, and whose credential has been hashed. */
static nk_user_id find_user_id(struct gateway_authorizer *authorizer,
                               const struct gateway_caller *caller)
{
    if (is_loading(authorizer)) {
        return NK_USER_ID_UNKNOWN;
    }
    struct nk_shared_bytes_block *block;
    const struct gateway_user *user =
        gateway_users_find(nk_shared_bytes_ref(&authorizer->table, &block), caller);
    bool is_valid =
        user != NULL && accept_until(authorizer, user->expires_ms) &&
        gateway_user_has_permission(user, GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0});
    nk_user_id id = is_valid ? user->id : NK_USER_ID_UNKNOWN;
    nk_shared_bytes_release(block);
    return id;
}

void gateway_authorizer_attribute(struct gateway_authorizer *authorizer,
                                  struct gateway_caller *caller)
{
    if (authorizer->context->secret == NULL) {
        caller->user = NK_USER_ID_ANONYMOUS;
        return;
    }
    caller->user = NK_USER_ID_UNKNOWN;
    if (!accept_until(authorizer, caller->certificate_expires_ms)) {
        return;
    }
    enum nk_err err = verify_built_in(authorizer->context, caller, &caller->credential.kind);
    if (err == NK_OK) {
        bool is_root = caller->credential.kind == GATEWAY_CREDENTIAL_ROOT;
        caller->user = gateway_user_id_of(is_root ? NK_USER_ROOT : NK_USER_SECRET, true);
    } else if (err == NK_NOT_FOUND) {
        gateway_users_hash_credential(caller);
        caller->user = find_user_id(authorizer, caller);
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
    struct nk_shared_bytes_block *block;
    bool is_loaded = !is_loading(authorizer);
    struct nk_bytes table = nk_shared_bytes_ref(&authorizer->table, &block);
    if (authorizer->context->secret == NULL) {
        event.user = NK_USER_ANONYMOUS;
    } else if (is_loaded) {
        const struct gateway_user *user = gateway_users_find(table, caller);
        event.user = user != NULL ? user->name : NULL;
    }
    nk_audit(authorizer->context->audit, &event);
    nk_shared_bytes_release(block);
}

static enum nk_err deny_certificate(const struct gateway_authorizer *authorizer,
                                    const struct access_check *check, struct nk_text *text)
{
    const char *name = check->caller->certificate_name;
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text message;
    nk_text_init(&message, reason, sizeof reason);
    nk_text_add(&message, "no user has the certificate of ");
    nk_text_add_escaped(&message, nk_bytes_of_string(name[0] != '\0' ? name : "this client"));
    enum nk_err err = deny_access(authorizer, check, NK_UNAUTHENTICATED, reason, text);
    nk_text_add(text, "; provide a token, or add the user with norikvctl user add --certificate "
                      "and --secret-file");
    return err;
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
            .user = kind == GATEWAY_CREDENTIAL_ROOT ? &root : &secret_user};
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
        nk_mono_us(&context->env->clock) >= atomic_load(&authorizer->fresh_until_us)) {
        nk_text_add(text, is_loading(authorizer)
                              ? "NOT_LEADER: this gateway has not loaded the user list yet"
                              : "NOT_LEADER: this gateway's user list is stale");
        nk_text_add(text,
                    "; the token of root and the cluster secret work without the system shard");
        return NK_UNAVAILABLE;
    }
    struct nk_shared_bytes_block *block;
    struct nk_bytes table = nk_shared_bytes_ref(&authorizer->table, &block);
    const struct gateway_user *user = gateway_users_find(table, caller);
    if (user == NULL && caller->token[0] == '\0') {
        nk_shared_bytes_release(block);
        return deny_certificate(authorizer, check, text);
    }
    if (user == NULL) {
        nk_shared_bytes_release(block);
        enum nk_err err = deny_access(authorizer, check, NK_UNAUTHENTICATED, "unknown token", text);
        nk_text_add(text, "; use a token that was issued by this cluster and has not been rotated");
        return err;
    }
    if (!accept_until(authorizer, user->expires_ms)) {
        memcpy(check->user, user->name, sizeof check->user);
        nk_shared_bytes_release(block);
        enum nk_err err =
            deny_access(authorizer, check, NK_UNAUTHENTICATED, "the token has expired", text);
        nk_text_add(text, "; use the user's newest token, or ask an administrator to issue a new "
                          "token with norikvctl user rotate");
        return err;
    }
    *out_identity =
        (struct gateway_identity){.caller = check->caller, .user = user, .table = block};
    return NK_OK;
}

void gateway_identity_release(struct gateway_identity *identity)
{
    nk_shared_bytes_release(identity->table);
    *identity = (struct gateway_identity){0};
}

static enum nk_err authenticate_and_authorize(struct gateway_authorizer *authorizer,
                                              struct access_check *check, struct nk_text *text)
{
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, check, &identity, text);
    if (err == NK_OK) {
        err = authorize_user(authorizer, check, identity.user, text);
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
        err = authorize_user(authorizer, &check, identity.user, text);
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
        gateway_user_json(identity.user, out);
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

uint64_t gateway_authorizer_quota_bytes(struct gateway_authorizer *authorizer, const char *keyspace)
{
    if (is_loading(authorizer)) {
        return 0;
    }
    struct nk_shared_bytes_block *block;
    uint64_t bytes =
        gateway_users_quota_bytes(nk_shared_bytes_ref(&authorizer->table, &block), keyspace);
    nk_shared_bytes_release(block);
    return bytes;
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
    err = err == NK_OK ? authorize_user(authorizer, &check, identity.user, text) : err;
    if (err == NK_OK) {
        const struct gateway_user *user = identity.user;
        nk_copy_string(out_tenant->keyspace, sizeof out_tenant->keyspace,
                       gateway_user_keyspace(user));
        out_tenant->quota_bytes =
            user->admin ? gateway_authorizer_quota_bytes(authorizer, out_tenant->keyspace)
                        : user->quota_bytes;

        /* Only the empty prefix matches the empty key. */
        out_tenant->is_restricted =
            !gateway_user_has_permission(user, GATEWAY_PERMISSION_KEYSPACE_READ, check.key) ||
            !gateway_user_has_permission(user, GATEWAY_PERMISSION_KEYSPACE_WRITE, check.key);
    }
    gateway_identity_release(&identity);
    return err;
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

enum nk_err gateway_authorizer_check_admin(struct gateway_authorizer *authorizer,
                                           struct gateway_request *request, struct nk_text *text)
{
    struct access_check check = {.caller = &request->caller,
                                 .action = gateway_operation_of(request->op)->name};
    struct gateway_identity identity = {0};
    enum nk_err err = authenticate(authorizer, &check, &identity, text);
    if (err == NK_OK) {
        check.permission = required_permission(authorizer, request, identity.user);
        err = authorize_user(authorizer, &check, identity.user, text);
        gateway_identity_release(&identity);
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
        gateway_user_has_permission(identity.user, gateway_operation_of(op)->permission,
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
    enum nk_err err = authorize_user(authorizer, &check, identity->user, text);
    if (err == NK_OK && idempotency_key.size > 0 && !identity->user->anonymous) {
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
        err = authorize_user(authorizer, &check, identity.user, text);
        if (err != NK_OK) {
            nk_text_printf(text, " (ops[%zu])", i);
        }
        may_write = may_write ||
                    gateway_user_has_permission(identity.user, GATEWAY_PERMISSION_WRITE, check.key);
    }
    if (err == NK_OK && idempotency_key->size > 0) {
        if (!may_write) {
            /* The transaction consists of checks, so it is safe to repeat. Storing its outcome
             * would let a reader fill the disk. */
            *idempotency_key = (struct nk_bytes){0};
        } else if (!identity.user->anonymous) {
            scope_idempotency_key(request, identity.user->name, *idempotency_key);
        }
    }
    gateway_identity_release(&identity);
    return err;
}
