#include "services/admin/state/users.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/secret/secret.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "services/admin/state/issuers.h"
#include "services/admin/state/keyspaces.h"

#define PREVIOUS_TOKENS_MAX ((size_t)8)

/* The limit for the lifetime of a token and for an overlap. */
#define DURATION_MS_MAX     ((uint64_t)36500 * 24 * 3600 * NK_MS_PER_SEC)

/* The values of token_lifetime_ms and quota_bytes in a request that remove the limit. */
#define LIFETIME_UNLIMITED  UINT64_MAX
#define QUOTA_UNLIMITED     UINT64_MAX

typedef Norikv__V1__User user_message;
typedef Norikv__V1__PreviousToken previous_token;
typedef Norikv__Internal__V1__UserList user_list;

static void stamp_user_list(void *value, uint64_t writer)
{
    user_list *list = value;
    list->writer = writer;
    list->serial++;
}

const struct system_record_type users_record_type = {
    .key = NK_USERS_KEY,
    .descriptor = &norikv__internal__v1__user_list__descriptor,
    .stamp = stamp_user_list,
    .is_paged = true,
};

user_list *users_stored(const struct admin *admin)
{
    return system_record_value(admin->users);
}

static enum nk_err reject_request(struct nk_text *reason, enum nk_err err, const char *text)
{
    nk_text_add(reason, text);
    return err;
}

static bool is_anonymous(const user_message *user)
{
    return strcmp(user->name, NK_USER_ANONYMOUS) == 0;
}

static struct nk_bytes token_of(const user_message *user)
{
    return nk_bytes_of(user->token_sha256.data, user->token_sha256.len);
}

static struct nk_bytes hash_of(const previous_token *token)
{
    return nk_bytes_of(token->token_sha256.data, token->token_sha256.len);
}

static struct user_index *index_of(const struct admin *admin)
{
    return system_record_index(admin->users);
}

static const user_message *find_user(const struct admin *admin, const char *name)
{
    return user_index_find_user(index_of(admin), name);
}

static user_message stored_anonymous(const struct admin *admin)
{
    return user_index_restrictions(index_of(admin)).anonymous;
}

static user_message anonymous(bool is_admin)
{
    user_message user = NORIKV__V1__USER__INIT;
    user.name = (char *)NK_USER_ANONYMOUS;
    user.admin = is_admin;
    return user;
}

static enum nk_err encode_user(const struct admin *admin, const user_message *user,
                               struct nk_buf *response)
{
    user_message *copy = users_copy_without_tokens(user);
    keyspaces_show_quotas(admin, &copy, 1);
    nk_pack(&copy->base, response);
    message_free(copy);
    return NK_OK;
}

static bool prefixes_are_valid(const ProtobufCBinaryData *prefixes, size_t count)
{
    bool valid = count <= NK_USER_PREFIXES_MAX;
    for (size_t i = 0; i < count; i++) {
        valid = valid && prefixes[i].len <= NK_KEY_BYTES_MAX;
    }
    return valid;
}

static bool all_prefixes_are_valid(const user_message *user)
{
    const Norikv__V1__KeyspaceAccess *access = user->keyspace;
    return prefixes_are_valid(user->read, user->n_read) &&
           prefixes_are_valid(user->write, user->n_write) &&
           (access == NULL || (prefixes_are_valid(access->read, access->n_read) &&
                               prefixes_are_valid(access->write, access->n_write)));
}

static enum nk_err validate_keyspace(const user_message *user, struct nk_text *reason)
{
    if (!nk_cluster_node_id_valid(user->keyspace->name)) {
        return reject_request(reason, NK_INVALID, NK_KEYSPACE_NAME_TEXT);
    }
    bool may_be_admin =
        is_anonymous(user) && strcmp(user->keyspace->name, NK_DEFAULT_KEYSPACE) == 0;
    if ((user->admin && !may_be_admin) || user->operator_ || user->n_read + user->n_write > 0) {
        return reject_request(reason, NK_INVALID,
                              "a user with a keyspace cannot be an operator or access native keys, "
                              "and only anonymous can combine --admin with --keyspace default");
    }
    return NK_OK;
}

static enum nk_err validate_user(const user_message *user, struct nk_text *reason)
{
    if (!nk_cluster_node_id_valid(user->name) || strcmp(user->name, NK_USER_ROOT) == 0 ||
        strcmp(user->name, NK_USER_SECRET) == 0) {
        return reject_request(reason, NK_INVALID,
                              "a user name must consist of 1 to 64 letters, digits, dots, "
                              "underscores or hyphens, and must not be root or secret");
    }
    if (!all_prefixes_are_valid(user)) {
        return reject_request(reason, NK_INVALID,
                              "a user can have at most 64 read prefixes and 64 write prefixes of "
                              "up to 1024 bytes each");
    }
    size_t token_bytes = user->certificate || is_anonymous(user) ? 0 : NK_TOKEN_HASH_BYTES;
    if (user->token_sha256.len != token_bytes || (user->certificate && is_anonymous(user))) {
        return reject_request(reason, NK_INVALID,
                              "a user needs either a certificate or the SHA-256 hash of a token; "
                              "anonymous must have neither");
    }
    if (user->token_lifetime_ms != 0 && token_bytes == 0) {
        return reject_request(reason, NK_INVALID, "only a token can have a lifetime");
    }
    if (user->token_lifetime_ms > DURATION_MS_MAX) {
        return reject_request(reason, NK_INVALID,
                              "the lifetime of a token must not exceed 36500 days");
    }
    if (user->n_previous_tokens > PREVIOUS_TOKENS_MAX) {
        return reject_request(reason, NK_CONFLICT,
                              "at most 8 earlier tokens of a user can remain valid; wait until one "
                              "expires, or rotate without an overlap");
    }
    return issuers_validate(user, reason);
}

/* Stores the restrictions that the current users imply, so that they outlast those users. */
static void record_restrictions(struct admin *admin)
{
    user_list *list = users_stored(admin);
    struct user_restrictions restrictions = user_index_restrictions(index_of(admin));
    list->has_had_tenants = restrictions.has_had_tenants;
    list->has_had_certificates = restrictions.has_had_certificates;
    if (!nk_user_list_is_new(list)) {
        /* Version 0.12.0 makes anonymous an administrator if it has no entry. */
        user_index_put_user(index_of(admin), &restrictions.anonymous);
    }
}

/* Rejects a change that would give anonymous and another user the same keyspace. */
static enum nk_err check_keyspace_is_private(const struct admin *admin, const user_message *user,
                                             struct nk_text *reason)
{
    if (user->keyspace == NULL) {
        return NK_OK;
    }
    const char *name = user->keyspace->name;
    if (is_anonymous(user) && user_index_has_tenant(index_of(admin), name)) {
        nk_text_printf(reason, "anonymous cannot share the keyspace %s with the user %s", name,
                       nk_user_list_find_tenant(users_stored(admin), name)->name);
        return NK_CONFLICT;
    }
    const Norikv__V1__KeyspaceAccess *granted = stored_anonymous(admin).keyspace;
    if (!is_anonymous(user) && granted != NULL && strcmp(granted->name, name) == 0) {
        nk_text_printf(reason,
                       "anonymous has the keyspace %s, and cannot share it with a user; first "
                       "revoke that grant with \"user set\" or \"user remove\"",
                       name);
        return NK_CONFLICT;
    }
    return NK_OK;
}

/* Clears the fields that are not stored, and validates the others. */
static enum nk_err prepare_entry(user_message *user, struct nk_text *reason)
{
    user->base.n_unknown_fields = 0;
    user->permissions_hash = user->token_fingerprint = 0;
    user->confirm_keyspace = false;
    enum nk_err err = validate_user(user, reason);
    return err == NK_OK && user->keyspace != NULL ? validate_keyspace(user, reason) : err;
}

/* Checks that no other user has a credential of `user`. */
static enum nk_err check_credentials(const struct admin *admin, const user_message *user,
                                     struct nk_text *reason)
{
    bool has_conflict = user_index_has_conflict(index_of(admin), user);
    if (has_conflict && !user->certificate) {
        return reject_request(reason, NK_EXISTS, "another user already has this token");
    }

    /* The complete check examines all users, so it runs only if it could fail. */
    return has_conflict ? issuers_check_storable(admin, user, reason) : NK_OK;
}

/* Adds a user or replaces the user of the same name. `user` may point into the replaced entry. */
static enum nk_err store_user(struct admin *admin, user_message user, struct nk_buf *response,
                              struct nk_text *reason)
{
    user_list *list = users_stored(admin);
    enum nk_err err = prepare_entry(&user, reason);
    err = err == NK_OK ? check_credentials(admin, &user, reason) : err;

    /* Disabling anonymous access must succeed even if the list is full. */
    bool disables_anonymous = is_anonymous(&user) && user.n_read + user.n_write == 0;
    if (err == NK_OK && !disables_anonymous) {
        err = user_totals_check(user_index_totals_with(index_of(admin), &user), list, reason);
    }
    if (err != NK_OK) {
        return err;
    }

    /* `user` may point into the entry for anonymous, which record_restrictions replaces. */
    user_message *copy = message_copy(&user.base);
    record_restrictions(admin);
    user_index_put_user(index_of(admin), copy);
    record_restrictions(admin);
    (void)system_record_save_indexed(admin->users);
    err = encode_user(admin, copy, response);
    message_free(copy);
    return err;
}

static enum nk_err no_such_user(const char *name, struct nk_text *reason)
{
    if (strcmp(name, NK_USER_ROOT) == 0) {
        return reject_request(reason, NK_INVALID,
                              "root is built in, and its token comes from auth.admin_token_file; "
                              "change that file or setting on every node, and restart the nodes");
    }
    return reject_request(reason, NK_NOT_FOUND, "no such user");
}

/* Sets the lifetime of a token that is issued now. */
static void start_token_lifetime(const struct admin *admin, user_message *user,
                                 uint64_t lifetime_ms)
{
    user->token_lifetime_ms = lifetime_ms != LIFETIME_UNLIMITED ? lifetime_ms : 0;
    user->token_expires_ms =
        user->token_lifetime_ms != 0 ? nk_wall_ms(&admin->env->clock) + lifetime_ms : 0;
}

/* Sets the keyspace of `user` to a copy in `storage` of the requested one. If the user stores a
 * quota, a request without one retains that of `existing`, which may be NULL. */
static enum nk_err set_keyspace(const struct admin *admin, user_message *user,
                                const user_message *parameters, const user_message *existing,
                                Norikv__V1__KeyspaceAccess *storage, struct nk_text *reason)
{
    user->keyspace = NULL;
    if (parameters->keyspace == NULL) {
        return NK_OK;
    }
    *storage = *parameters->keyspace;
    enum nk_err err = keyspaces_bind_access(admin, storage, reason);
    storage->unconfirmed = false;
    if (existing != NULL && existing->keyspace != NULL) {
        storage->id = existing->keyspace->id;
        storage->unconfirmed = existing->keyspace->unconfirmed && !parameters->confirm_keyspace;
        storage->quota_bytes =
            storage->quota_bytes != 0 ? storage->quota_bytes : existing->keyspace->quota_bytes;
    }
    storage->quota_bytes = storage->quota_bytes != QUOTA_UNLIMITED ? storage->quota_bytes : 0;
    user->keyspace = storage;
    return err == NK_OK ? check_keyspace_is_private(admin, user, reason) : err;
}

enum nk_err users_add(struct admin *admin, const user_message *parameters, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    user_message user = *parameters;
    Norikv__V1__KeyspaceAccess access;
    struct issuer_storage issuers;
    enum nk_err err = set_keyspace(admin, &user, parameters, NULL, &access, reason);
    err = err == NK_OK ? issuers_resolve(admin, parameters, NULL, &issuers, &user, reason) : err;
    if (err != NK_OK) {
        return err;
    }
    user.permissions_hash = user.token_fingerprint = 0;
    user.confirm_keyspace = false;
    user.overlap_ms = 0;
    user.n_previous_tokens = 0;
    start_token_lifetime(admin, &user, parameters->token_lifetime_ms);

    /* A repeated call succeeds, but does not extend the validity of the token. */
    if (existing != NULL) {
        user.token_expires_ms = existing->token_expires_ms;
    }
    if (is_anonymous(&user) || (existing != NULL && !message_equal(&existing->base, &user.base))) {
        return reject_request(reason, NK_EXISTS,
                              "user already exists; use \"user set\" to change its permissions or "
                              "\"user rotate\" to replace its token");
    }
    return store_user(admin, user, response, reason);
}

enum nk_err users_set(struct admin *admin, const user_message *parameters, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    if (is_anonymous(parameters) && admin->config->auth.required) {
        return reject_request(reason, NK_CONFLICT,
                              "cannot grant permissions to anonymous because auth.required is set");
    }
    if (existing == NULL && !is_anonymous(parameters)) {
        return no_such_user(parameters->name, reason);
    }

    /* The clients of a user that moved would take another store for their own. */
    if (existing != NULL && existing->keyspace != NULL &&
        (parameters->keyspace != NULL
             ? strcmp(parameters->keyspace->name, existing->keyspace->name) != 0
             : !is_anonymous(existing))) {
        nk_text_printf(reason,
                       "the user has the keyspace %s, and cannot be moved; remove the user and "
                       "add it again",
                       existing->keyspace->name);
        return NK_CONFLICT;
    }
    user_message user = existing != NULL ? *existing : anonymous(false);
    user.admin = parameters->admin;
    user.operator_ = parameters->operator_;
    user.read = parameters->read;
    user.n_read = parameters->n_read;
    user.write = parameters->write;
    user.n_write = parameters->n_write;
    Norikv__V1__KeyspaceAccess access;
    enum nk_err err = set_keyspace(admin, &user, parameters, existing, &access, reason);

    /* A repeated call finds the permissions that it has set. */
    user_message before = is_anonymous(parameters) ? stored_anonymous(admin) : *existing;
    if (err == NK_OK && parameters->permissions_hash != 0 &&
        users_hash_permissions(&before) != parameters->permissions_hash &&
        users_hash_permissions(&before) != users_hash_permissions(&user)) {
        return reject_request(reason, NK_CONFLICT,
                              "another command has changed the user's permissions at the same "
                              "time; nothing was changed");
    }
    return err == NK_OK ? store_user(admin, user, response, reason) : err;
}

/* The storage for the previous tokens of a user during a rotation. The extra element lets
 * validate_user detect that the limit is exceeded. */
struct previous_tokens {
    previous_token items[PREVIOUS_TOKENS_MAX + 1];
    previous_token *pointers[PREVIOUS_TOKENS_MAX + 1];
};

/* Sets the previous tokens of `user` to the tokens of `existing` that remain valid during the
 * overlap. The result points into `storage` and `existing`. */
static void retain_tokens(const user_message *existing, uint64_t now_ms, uint64_t overlap_ms,
                          struct previous_tokens *storage, user_message *user)
{
    previous_token replaced = NORIKV__V1__PREVIOUS_TOKEN__INIT;
    replaced.token_sha256 = existing->token_sha256;
    replaced.expires_ms = existing->token_expires_ms != 0 ? existing->token_expires_ms : UINT64_MAX;
    size_t count = 0;
    for (size_t i = 0; i <= existing->n_previous_tokens && count <= PREVIOUS_TOKENS_MAX; i++) {
        previous_token token =
            i < existing->n_previous_tokens ? *existing->previous_tokens[i] : replaced;
        token.expires_ms = nk_min_u64(token.expires_ms, now_ms + overlap_ms);
        if (token.expires_ms > now_ms && token.token_sha256.len > 0 &&
            !nk_bytes_equal(hash_of(&token), token_of(user))) {
            storage->items[count] = token;
            storage->pointers[count] = &storage->items[count];
            count++;
        }
    }
    user->previous_tokens = storage->pointers;
    user->n_previous_tokens = count;
}

enum nk_err users_rotate(struct admin *admin, const user_message *parameters,
                         struct nk_buf *response, struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    if (is_anonymous(parameters)) {
        return reject_request(reason, NK_INVALID, "anonymous has no credentials");
    }
    if (existing == NULL) {
        return no_such_user(parameters->name, reason);
    }
    if (parameters->overlap_ms > DURATION_MS_MAX) {
        return reject_request(reason, NK_INVALID, "the overlap must not exceed 36500 days");
    }
    user_message user = *existing;
    struct issuer_storage issuers;
    enum nk_err err = issuers_resolve(admin, parameters, existing, &issuers, &user, reason);
    if (err != NK_OK) {
        return err;
    }
    if (parameters->overlap_ms != 0 && existing->certificate && !user.certificate) {
        return reject_request(reason, NK_CONFLICT,
                              "an overlap applies only to tokens, but the user has a certificate");
    }
    user.token_sha256 = parameters->token_sha256;

    /* A repeated call does not extend the validity of the token. */
    if (user.certificate) {
        start_token_lifetime(admin, &user, parameters->token_lifetime_ms);
    } else if (!nk_bytes_equal(token_of(&user), token_of(existing))) {
        start_token_lifetime(admin, &user,
                             parameters->token_lifetime_ms != 0 ? parameters->token_lifetime_ms
                                                                : existing->token_lifetime_ms);
    }
    struct previous_tokens storage;
    retain_tokens(existing, nk_wall_ms(&admin->env->clock), parameters->overlap_ms, &storage,
                  &user);
    return store_user(admin, user, response, reason);
}

enum nk_err users_remove(struct admin *admin, const user_message *parameters,
                         struct nk_buf *response, struct nk_text *reason)
{
    if (is_anonymous(parameters)) {
        return store_user(admin, anonymous(false), response, reason);
    }
    const user_message *existing = find_user(admin, parameters->name);
    if (existing == NULL) {
        return no_such_user(parameters->name, reason);
    }
    (void)encode_user(admin, existing, response);
    record_restrictions(admin);
    user_index_remove_user(index_of(admin), parameters->name);
    (void)system_record_save_indexed(admin->users);
    return NK_OK;
}

void users_list(const struct admin *admin, struct nk_buf *response)
{
    user_list *list = users_stored(admin);
    user_message first =
        admin->config->auth.required ? anonymous(false) : nk_user_list_anonymous(list);
    Norikv__V1__ListUsersResponse empty = NORIKV__V1__LIST_USERS_RESPONSE__INIT;
    Norikv__V1__ListUsersResponse *listing = message_copy(&empty.base);
    message_append(&listing->users, &listing->n_users, users_copy_without_tokens(&first));
    for (size_t i = 0; i < list->n_users; i++) {
        if (!is_anonymous(list->users[i])) {
            message_append(&listing->users, &listing->n_users,
                           users_copy_without_tokens(list->users[i]));
        }
    }
    if (nk_user_list_is_new(list)) {
        listing->users[0]->permissions_hash = 0;
    }
    listing->has_keyspace_records = list->has_records;
    keyspaces_show_quotas(admin, listing->users, listing->n_users);
    nk_pack(&listing->base, response);
    message_free(listing);
}

user_message users_effective_anonymous(const struct admin *admin)
{
    if (admin->context->secret == NULL) {
        /* A gateway without a secret serves all data, or no data if the cluster has users. */
        const user_list *list = users_stored(admin);
        bool has_users = false;
        for (size_t i = 0; i < list->n_users; i++) {
            has_users |= !is_anonymous(list->users[i]);
        }
        return anonymous(!has_users);
    }
    return admin->config->auth.required ? anonymous(false)
                                        : nk_user_list_anonymous(users_stored(admin));
}

user_message users_anonymous_of_backup(const Norikv__Internal__V1__Manifest *manifest)
{
    const user_message *entry = manifest->anonymous;
    for (size_t i = 0; i < manifest->n_users && entry == NULL; i++) {
        entry = is_anonymous(manifest->users[i]) ? manifest->users[i] : NULL;
    }

    /* Only the permissions are copied, because a forged entry could have a name and a token. */
    user_message user = anonymous(entry == NULL || entry->admin);
    if (entry != NULL) {
        user.operator_ = entry->operator_;
        user.read = entry->read;
        user.n_read = entry->n_read;
        user.write = entry->write;
        user.n_write = entry->n_write;
        user.keyspace = entry->keyspace;
    }
    return all_prefixes_are_valid(&user) ? user : anonymous(false);
}

/* Returns the user list of the cluster that made a backup. It points into the manifest. */
static user_list list_of_backup(const Norikv__Internal__V1__Manifest *manifest)
{
    user_list list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = manifest->users;
    list.n_users = manifest->n_users;
    list.has_had_tenants = manifest->has_had_tenants;
    list.has_had_certificates = manifest->has_had_certificates;
    return list;
}

user_message users_anonymous_to_restore(const Norikv__Internal__V1__Manifest *manifest)
{
    user_list list = list_of_backup(manifest);
    user_message user = users_anonymous_of_backup(manifest);
    if (user.keyspace != NULL && nk_user_list_find_tenant(&list, user.keyspace->name) != NULL) {
        user.keyspace = NULL;
    }
    return user.admin && !nk_user_list_anonymous(&list).admin ? anonymous(false) : user;
}

bool users_backup_has_had_tenants(const Norikv__Internal__V1__Manifest *manifest)
{
    user_list list = list_of_backup(manifest);
    return nk_user_list_has_had_tenants(&list);
}

/* Adapts a user from a backup to a list in which its keyspace has `record`, which may be NULL.
 * Returns false if the user belongs to another keyspace of that name. */
static bool adapt_restored_user(const user_list *list, const keyspace_record *record,
                                Norikv__V1__KeyspaceAccess *storage, user_message *user)
{
    /* Previous tokens are omitted, because a forged backup could otherwise add an inconspicuous
     * credential to a genuine user. */
    user->n_previous_tokens = 0;
    if (user->keyspace == NULL || !list->has_records) {
        return true;
    }
    *storage = *user->keyspace;
    storage->quota_bytes = 0;
    user->keyspace = storage;
    return record != NULL ? storage->id == record->id
                          : storage->id == 0 && strcmp(storage->name, NK_DEFAULT_KEYSPACE) == 0;
}

void users_restore_anonymous(struct admin *admin, const user_message *user)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct nk_buf response = {0};
    user_message restored = *user;
    Norikv__V1__KeyspaceAccess access;
    const keyspace_record *record =
        user->keyspace != NULL ? keyspaces_find(admin, user->keyspace->name) : NULL;
    if (adapt_restored_user(users_stored(admin), record, &access, &restored)) {
        (void)store_user(admin, restored, &response, &ignored);
    }
    nk_buf_deinit(&response);
}

void users_restore(struct admin *admin, user_message *const *users, size_t count)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    user_list *list = users_stored(admin);
    struct user_index *index = index_of(admin);
    record_restrictions(admin);
    for (size_t i = 0; i < count; i++) {
        user_message user = *users[i];
        Norikv__V1__KeyspaceAccess access;
        const keyspace_record *record =
            user.keyspace != NULL ? keyspaces_find(admin, user.keyspace->name) : NULL;

        /* Issuers need the same cluster version as records. */
        if (is_anonymous(&user) || (nk_user_has_issuer_fields(&user) && !list->has_records) ||
            !adapt_restored_user(list, record, &access, &user) ||
            prepare_entry(&user, &ignored) != NK_OK || find_user(admin, user.name) != NULL ||
            user_index_has_conflict(index, &user)) {
            continue;
        }
        if (user_totals_check(user_index_totals_with(index, &user), list, &ignored) == NK_OK) {
            user_index_put_user(index, &user);
        }
    }
    record_restrictions(admin);
}

void users_restore_history(struct admin *admin, const Norikv__Internal__V1__Manifest *manifest)
{
    user_list source = list_of_backup(manifest);
    user_list *list = users_stored(admin);
    list->has_had_tenants |= nk_user_list_has_had_tenants(&source);
    list->has_had_certificates |= nk_user_list_has_had_certificates(&source);
}

user_message users_denied_anonymous(void)
{
    return anonymous(false);
}

/* Drops the previous tokens of a user from a backup, truncates its token hash and redacts its
 * issuers. Returns false if the user is invalid, in which case users_restore does not add it. */
static bool prepare_review(user_message *user)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);

    /* The user must be validated in the form in which users_restore would store it. */
    user->n_previous_tokens = 0;
    bool valid = validate_user(user, &ignored) == NK_OK;
    user->token_sha256.len /= 2;
    issuers_redact(user);
    return valid;
}

void users_list_for_review(Norikv__Internal__V1__Manifest *manifest, ProtobufCBinaryData digest,
                           struct nk_buf *response)
{
    user_message first = users_anonymous_to_restore(manifest);
    Norikv__V1__ListUsersResponse listing = NORIKV__V1__LIST_USERS_RESPONSE__INIT;
    listing.users_digest = digest;
    listing.users = nk_alloc((manifest->n_users + 1) * sizeof *listing.users);
    listing.users[listing.n_users++] = &first;
    for (size_t i = 0; i < manifest->n_users; i++) {
        if (!is_anonymous(manifest->users[i]) && prepare_review(manifest->users[i])) {
            listing.users[listing.n_users++] = manifest->users[i];
        }
    }
    nk_pack(&listing.base, response);
    nk_free(listing.users);
}
