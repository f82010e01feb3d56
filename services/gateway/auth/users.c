#include "services/gateway/auth/users.h"

#include <stdio.h>

#include "common/base/hash.h"
#include "common/base/codec.h"
#include "common/registry/issuers.h"
#include "common/registry/users.h"
#include "common/secret/secret.h"
#include "common/service/json.h"

/* A token is reported as expiring for this long, but for at most a fraction of its lifetime, so
 * that short-lived tokens are not reported permanently. */
#define EXPIRING_MS_MAX           ((uint64_t)14 * 24 * 3600 * NK_MS_PER_SEC)
#define EXPIRING_LIFETIME_DIVISOR 4

/* Hashes a certificate name. The hashed string contains a space, so it cannot collide with a
 * token. */
static void hash_certificate(const char *name, uint8_t out_credential[NK_TOKEN_HASH_BYTES])
{
    char text[NK_COMMON_NAME_BYTES_MAX + sizeof "certificate "];
    (void)snprintf(text, sizeof text, "certificate %s", name);
    nk_token_hash(nk_bytes_of_string(text), out_credential);
}

static void add_grants(enum gateway_permission permission, const ProtobufCBinaryData *prefixes,
                       size_t count, struct nk_buf *grants)
{
    for (size_t i = 0; i < count; i++) {
        if (prefixes[i].len <= NK_KEY_BYTES_MAX) {
            nk_buf_append_u8(grants, (uint8_t)permission);
            nk_put_u16(nk_buf_extend(grants, 2), (uint16_t)prefixes[i].len);
            nk_buf_append(grants, nk_bytes_of(prefixes[i].data, prefixes[i].len));
        }
    }
}

static void set_permissions(struct gateway_user *user, const Norikv__V1__User *message,
                            struct nk_arena *arena)
{
    user->admin = message->admin;
    user->is_operator = message->operator_;
    struct nk_buf grants = {0};
    add_grants(GATEWAY_PERMISSION_READ, message->read, message->n_read, &grants);
    add_grants(GATEWAY_PERMISSION_WRITE, message->write, message->n_write, &grants);
    const Norikv__V1__KeyspaceAccess *access = message->keyspace;
    if (access != NULL && strlen(access->name) < sizeof user->keyspace) {
        memcpy(user->keyspace, access->name, strlen(access->name));
        user->keyspace_id = access->id;
        add_grants(GATEWAY_PERMISSION_KEYSPACE_READ, access->read, access->n_read, &grants);
        add_grants(GATEWAY_PERMISSION_KEYSPACE_WRITE, access->write, access->n_write, &grants);
    }
    if (grants.size > 0) {
        void *copy = memcpy(nk_arena_alloc(arena, grants.size), grants.data, grants.size);
        user->grants = nk_bytes_of(copy, grants.size);
    }
    nk_buf_deinit(&grants);
}

static void set_token(struct gateway_user *user, const Norikv__V1__User *message)
{
    memcpy(user->credential, message->token_sha256.data, NK_TOKEN_HASH_BYTES);
    user->expires_ms = message->token_expires_ms;
    if (user->expires_ms != 0) {
        uint64_t expiring_ms =
            nk_min_u64(EXPIRING_MS_MAX, message->token_lifetime_ms / EXPIRING_LIFETIME_DIVISOR);
        user->expiring_from_ms = user->expires_ms - nk_min_u64(expiring_ms, user->expires_ms - 1);
    }
}

bool gateway_user_init(struct gateway_user *user, const Norikv__V1__User *message,
                       struct nk_arena *arena)
{
    if (message->name[0] == '\0' || strlen(message->name) > NK_USER_NAME_BYTES_MAX ||
        strlen(message->common_name) > NK_COMMON_NAME_BYTES_MAX ||
        strcmp(message->name, NK_USER_ANONYMOUS) == 0 ||
        (!message->certificate && message->token_sha256.len != NK_TOKEN_HASH_BYTES)) {
        return false;
    }
    *user = (struct gateway_user){.id = gateway_user_id_of(message->name, message->admin)};
    memcpy(user->name, message->name, strlen(message->name));
    if (message->certificate) {
        hash_certificate(nk_user_common_name(message), user->credential);
    } else {
        set_token(user, message);
    }
    set_permissions(user, message, arena);

    /* The two highest bits differ from those of any user's ID. */
    user->tenant = user->keyspace[0] != '\0' && !user->admin
                       ? gateway_user_id_of(user->keyspace, false) ^ (uint64_t)3 << 62
                       : user->id;
    return true;
}

void gateway_user_init_anonymous(struct gateway_user *user, const Norikv__V1__User *message,
                                 bool has_had_tenants, struct nk_arena *arena)
{
    *user = (struct gateway_user){.name = NK_USER_ANONYMOUS,
                                  .anonymous = true,
                                  .is_confined = has_had_tenants,
                                  .id = NK_USER_ID_ANONYMOUS,
                                  .tenant = NK_USER_ID_ANONYMOUS};
    set_permissions(user, message, arena);

    /* A client becomes the anonymous user when its login fails. If it could be a tenant, it must
     * not get the default keyspace, because it would take that keyspace for its own. */
    if (user->admin && !user->is_confined) {
        memcpy(user->keyspace, NK_DEFAULT_KEYSPACE, sizeof NK_DEFAULT_KEYSPACE);
    }
}

bool gateway_user_use_previous_token(struct gateway_user *user,
                                     const Norikv__V1__PreviousToken *token)
{
    if (token->token_sha256.len != NK_TOKEN_HASH_BYTES || token->expires_ms == 0) {
        return false;
    }
    memcpy(user->credential, token->token_sha256.data, NK_TOKEN_HASH_BYTES);
    user->expires_ms = token->expires_ms;
    user->expiring_from_ms = 0;
    return true;
}

struct gateway_credential gateway_credential_of(const struct gateway_caller *caller)
{
    struct gateway_credential credential = {.kind = GATEWAY_CREDENTIAL_HASHED};
    if (caller->credential.kind == GATEWAY_CREDENTIAL_HASHED) {
        credential = caller->credential;
    } else if (caller->token[0] != '\0') {
        nk_token_hash(nk_bytes_of_string(caller->token), credential.hash);
    } else if (caller->certificate_name[0] != '\0') {
        hash_certificate(caller->certificate_name, credential.hash);
    } else {
        credential.kind = GATEWAY_CREDENTIAL_UNVERIFIED;
    }
    return credential;
}

/* Finds the first grant of a permission at or after the offset `*at`, and advances the offset past
 * that grant. The returned prefix points into the grants. */
static bool next_grant(const struct gateway_user *user, enum gateway_permission permission,
                       size_t *at, struct nk_bytes *out_prefix)
{
    while (*at < user->grants.size) {
        const uint8_t *grant = user->grants.data + *at;
        struct nk_bytes prefix = nk_bytes_of(grant + 3, nk_get_u16(grant + 1));
        *at += 3 + prefix.size;
        if (grant[0] == permission) {
            *out_prefix = prefix;
            return true;
        }
    }
    return false;
}

/* Finds a grant that includes `key`, or any grant if `key` is NULL. */
static bool find_grant(const struct gateway_user *user, enum gateway_permission permission,
                       const struct nk_bytes *key, struct nk_bytes *out_prefix)
{
    struct nk_bytes prefix;
    for (size_t at = 0; next_grant(user, permission, &at, &prefix);) {
        if (key == NULL || nk_bytes_starts_with(*key, prefix)) {
            *out_prefix = prefix;
            return true;
        }
    }
    return false;
}

bool gateway_user_has_permission(const struct gateway_user *user,
                                 enum gateway_permission permission, struct nk_bytes key)
{
    struct nk_bytes prefix;
    if (gateway_permission_is_for_keyspace(permission) && gateway_user_keyspace(user)[0] == '\0') {
        return false;
    }
    switch (permission) {
    case GATEWAY_PERMISSION_VIEW:
        return !user->anonymous || user->admin || user->is_operator || user->grants.size > 0;
    case GATEWAY_PERMISSION_READ:
    case GATEWAY_PERMISSION_WRITE:
    case GATEWAY_PERMISSION_KEYSPACE_READ:
    case GATEWAY_PERMISSION_KEYSPACE_WRITE:
        return user->admin || find_grant(user, permission, &key, &prefix);
    case GATEWAY_PERMISSION_READ_WRITE:
        return user->admin || (find_grant(user, GATEWAY_PERMISSION_READ, &key, &prefix) &&
                               find_grant(user, GATEWAY_PERMISSION_WRITE, &key, &prefix));
    case GATEWAY_PERMISSION_OPERATE:
        return user->admin || user->is_operator;
    case GATEWAY_PERMISSION_KEYSPACE:
        return true;
    case GATEWAY_PERMISSION_LEASE:
        return user->admin || find_grant(user, GATEWAY_PERMISSION_KEYSPACE_WRITE, NULL, &prefix);
    case GATEWAY_PERMISSION_ADMIN:
        return user->admin;
    case GATEWAY_PERMISSION_ALL_KEYSPACES:
        return user->admin && !user->is_confined;
    case GATEWAY_PERMISSION_MANAGE_USERS:
        return user->admin && !user->anonymous;
    }
    return false;
}

bool gateway_user_find_granted_range(const struct gateway_user *user,
                                     enum gateway_permission permission, struct nk_bytes key,
                                     struct nk_key_bound *storage, struct nk_key_range *out_range)
{
    struct nk_bytes prefix = nk_bytes_of("", 0);
    if (!user->admin && !find_grant(user, permission, &key, &prefix)) {
        return false;
    }
    *out_range = nk_key_range_of_prefix(prefix, storage);
    return true;
}

/* Each iteration removes the keys of one grant from the start of the range. The start only
 * increases, so no grant is used twice. */
bool gateway_user_may_access_range(const struct gateway_user *user,
                                   enum gateway_permission permission, struct nk_key_range range)
{
    if (user->admin || nk_key_range_is_empty(range)) {
        return gateway_user_has_permission(user, GATEWAY_PERMISSION_VIEW, range.start);
    }
    struct nk_key_bound storage;
    struct nk_key_range granted;
    while (gateway_user_find_granted_range(user, permission, range.start, &storage, &granted)) {
        range.start = granted.end;
        if (range.start.size == 0 || nk_key_range_is_empty(range)) {
            return true;
        }
    }
    return false;
}

const char *gateway_user_keyspace(const struct gateway_user *user)
{
    return user->admin && !user->anonymous ? NK_DEFAULT_KEYSPACE : user->keyspace;
}

/* Writes the prefixes for which the user has a permission, as an array of base64 strings. */
static void write_prefixes(struct nk_json *json, const char *name, const struct gateway_user *user,
                           enum gateway_permission permission)
{
    nk_json_name(json, name);
    nk_json_open(json, '[');
    if (user->admin) {
        nk_json_text(json, "");
    }
    struct nk_bytes prefix;
    for (size_t at = 0; !user->admin && next_grant(user, permission, &at, &prefix);) {
        struct nk_buf *out = nk_json_raw(json);
        nk_buf_append_u8(out, '"');
        nk_base64_encode(prefix, out);
        nk_buf_append_u8(out, '"');
    }
    nk_json_close(json, ']');
}

void gateway_user_json(const struct gateway_user *user, struct nk_buf *out)
{
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    nk_json_name(&json, "name");
    nk_json_text(&json, user->name);
    nk_json_name(&json, "role");
    nk_json_text(&json, user->admin ? "admin" : user->is_operator ? "operator" : "user");
    write_prefixes(&json, "read_base64", user, GATEWAY_PERMISSION_READ);
    write_prefixes(&json, "write_base64", user, GATEWAY_PERMISSION_WRITE);
    if (gateway_user_keyspace(user)[0] != '\0') {
        nk_json_name(&json, "keyspace");
        nk_json_open(&json, '{');
        nk_json_name(&json, "name");
        nk_json_text(&json, gateway_user_keyspace(user));
        write_prefixes(&json, "read_base64", user, GATEWAY_PERMISSION_KEYSPACE_READ);
        write_prefixes(&json, "write_base64", user, GATEWAY_PERMISSION_KEYSPACE_WRITE);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
}

/* The highest bit marks an administrator. The next bit is always set, so that the ID differs from
 * the reserved IDs. */
nk_user_id gateway_user_id_of(const char *name, bool is_admin)
{
    return nk_xxh64(nk_bytes_of_string(name), 0) >> 2 | (uint64_t)(is_admin ? 3 : 1) << 62;
}

bool gateway_user_id_is_admin(nk_user_id id)
{
    return id >> 63 != 0;
}
