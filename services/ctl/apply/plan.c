#include "services/ctl/apply/plan.h"

#include "common/base/codec.h"
#include "common/base/map.h"
#include "common/registry/users.h"
#include "proto/binary.h"

typedef Norikv__V1__User user_message;

struct planner {
    const struct description *description;
    struct nk_buf *changes;
    struct nk_text *reason;

    /* The cluster's keyspaces and users by name, and the keyspaces of the description. */
    struct nk_map keyspaces;
    struct nk_map users;
    struct nk_map described_keyspaces;

    /* The names of the keyspaces that have users in the cluster. */
    struct nk_map used_keyspaces;

    /* The user that has each token, and each pair of an issuer and a common name. */
    struct nk_map credentials;
    size_t keyspace_count;
    size_t user_count;
};

#define REJECT(planner, line, ...)                                                                 \
    description_reject((planner)->description, line, (planner)->reason, __VA_ARGS__)

static void *find(const struct nk_map *map, const char *name)
{
    return nk_map_get(map, nk_bytes_of_string(name));
}

static void add_change(struct planner *planner, struct apply_change change)
{
    nk_buf_append(planner->changes, nk_bytes_of(&change, sizeof change));
}

/* ---- Keyspaces ---- */

static bool is_default(const char *name)
{
    return strcmp(name, NK_DEFAULT_KEYSPACE) == 0;
}

/* Only the operator can know whose data the shard has. */
static bool check_state(struct planner *planner, size_t line, const Norikv__V1__Keyspace *keyspace)
{
    return keyspace == NULL || keyspace->state == NORIKV__V1__KEYSPACE__STATE__READY ||
           REJECT(planner, line,
                  "the record and the data of the keyspace %s do not match; see \"keyspace list\" "
                  "and \"keyspace --help\"",
                  keyspace->name);
}

static bool plan_keyspace(struct planner *planner, struct described_keyspace *described)
{
    Norikv__V1__KeyspaceSettings *settings = &described->settings;
    const Norikv__V1__Keyspace *old = find(&planner->keyspaces, settings->name);

    /* A creation has been interrupted, and no client can mistake the keyspace for its store. */
    if (old != NULL && old->state == NORIKV__V1__KEYSPACE__STATE__NO_DATA &&
        !is_default(old->name) && find(&planner->used_keyspaces, old->name) == NULL) {
        (void)nk_map_remove(&planner->keyspaces, nk_bytes_of_string(old->name));
        planner->keyspace_count--;
        old = NULL;
    }
    (void)nk_map_put(&planner->described_keyspaces, nk_bytes_of_string(settings->name), described);
    uint64_t old_quota_bytes = old != NULL ? old->quota_bytes : 0;
    if (old == NULL && !is_default(settings->name)) {
        add_change(planner, (struct apply_change){APPLY_CREATE_KEYSPACE, .settings = settings});
        planner->keyspace_count++;
    } else if (settings->quota_bytes != 0 &&
               settings->quota_bytes != (old_quota_bytes != 0 ? old_quota_bytes : UINT64_MAX)) {
        add_change(planner, (struct apply_change){APPLY_SET_QUOTA, .settings = settings,
                                                  .old_quota_bytes = old_quota_bytes});
    }
    return check_state(planner, described->line, old) &&
           (planner->keyspace_count <= NK_KEYSPACES_MAX ||
            REJECT(planner, described->line, "a cluster can have at most %zu keyspaces",
                   NK_KEYSPACES_MAX));
}

/* ---- Credentials ---- */

static const char *common_name_of(const user_message *user)
{
    return user->common_name[0] != '\0' ? user->common_name : user->name;
}

/* A user of the description has the hash of its token, and a listed user has the fingerprint. */
static uint64_t token_fingerprint_of(const user_message *user)
{
    return user->token_sha256.len > 0 ? nk_get_u64(user->token_sha256.data)
                                      : user->token_fingerprint;
}

/* Records the credentials of a user. Returns another user that has one of them, or NULL. */
static const user_message *claim_credentials(struct planner *planner, const user_message *user)
{
    const user_message *other = NULL;
    struct nk_buf key = {0};
    for (size_t i = 0; i < (user->certificate ? user->n_issuers : 1); i++) {
        nk_buf_clear(&key);
        if (user->certificate) {
            nk_buf_append(&key, nk_bytes_of_binary(user->issuers[i]->fingerprint));
            nk_buf_append_string(&key, common_name_of(user));
        } else {
            nk_put_u64(nk_buf_extend(&key, 8), token_fingerprint_of(user));
        }
        const user_message *owner =
            nk_map_put(&planner->credentials, nk_buf_bytes(&key), (void *)user);
        other = owner != NULL && strcmp(owner->name, user->name) != 0 ? owner : other;
    }
    nk_buf_deinit(&key);
    return other;
}

/* A renewed certificate of an issuer has the same fingerprint, and another expiration time. */
static bool has_same_certificate(const user_message *user, const user_message *old)
{
    size_t matches = 0;
    for (size_t i = 0; i < user->n_issuers; i++) {
        for (size_t k = 0; k < old->n_issuers; k++) {
            matches += old->issuers[k]->stored &&
                       old->issuers[k]->expires_ms == user->issuers[i]->expires_ms &&
                       nk_bytes_equal(nk_bytes_of_binary(old->issuers[k]->fingerprint),
                                      nk_bytes_of_binary(user->issuers[i]->fingerprint));
        }
    }
    return matches == user->n_issuers && matches == old->n_issuers &&
           strcmp(common_name_of(user), common_name_of(old)) == 0;
}

static bool repeats_issuer(const user_message *user)
{
    return user->n_issuers == 2 &&
           nk_bytes_equal(nk_bytes_of_binary(user->issuers[0]->fingerprint),
                          nk_bytes_of_binary(user->issuers[1]->fingerprint));
}

/* ---- Permissions ---- */

static bool are_equal(const ProtobufCBinaryData *left, size_t left_count,
                      const ProtobufCBinaryData *right, size_t right_count)
{
    bool equal = left_count == right_count;
    for (size_t i = 0; i < left_count && equal; i++) {
        equal = nk_bytes_equal(nk_bytes_of_binary(left[i]), nk_bytes_of_binary(right[i]));
    }
    return equal;
}

/* The users must have the same keyspace, or none. */
static bool has_same_permissions(const user_message *user, const user_message *old)
{
    const Norikv__V1__KeyspaceAccess *access = user->keyspace;
    return user->admin == old->admin && user->operator_ == old->operator_ &&
           are_equal(user->read, user->n_read, old->read, old->n_read) &&
           are_equal(user->write, user->n_write, old->write, old->n_write) &&
           (access == NULL ||
            (are_equal(access->read, access->n_read, old->keyspace->read, old->keyspace->n_read) &&
             are_equal(access->write, access->n_write, old->keyspace->write,
                       old->keyspace->n_write)));
}

static const char *keyspace_of(const user_message *user)
{
    return user->keyspace != NULL ? user->keyspace->name : "";
}

/* ---- Users ---- */

static bool check_keyspace_of_user(struct planner *planner, const struct described_user *described)
{
    const char *name = keyspace_of(&described->user);
    const Norikv__V1__Keyspace *keyspace = find(&planner->keyspaces, name);
    const user_message *anonymous = find(&planner->users, NK_USER_ANONYMOUS);
    if (name[0] == '\0') {
        return true;
    }
    if (keyspace == NULL && !is_default(name) &&
        find(&planner->described_keyspaces, name) == NULL) {
        return REJECT(planner, described->line,
                      "the user %s has the keyspace %s, which is neither in the file nor in the "
                      "cluster",
                      described->user.name, name);
    }
    if (anonymous != NULL && strcmp(keyspace_of(anonymous), name) == 0) {
        return REJECT(planner, described->line,
                      "anonymous has the keyspace %s, and cannot share it with a user", name);
    }
    return check_state(planner, described->line, keyspace);
}

static bool plan_existing_user(struct planner *planner, struct described_user *described,
                               const user_message *old)
{
    user_message *user = &described->user;
    if (strcmp(keyspace_of(user), keyspace_of(old)) != 0) {
        return REJECT(planner, described->line,
                      "the user %s has %s%s in the cluster, and cannot be moved", user->name,
                      old->keyspace != NULL ? "the keyspace " : "no keyspace", keyspace_of(old));
    }
    if (user->certificate != old->certificate) {
        return REJECT(planner, described->line,
                      "the user %s has a %s in the cluster; change the kind of its credential with "
                      "\"user rotate\"",
                      user->name, old->certificate ? "certificate" : "token");
    }

    /* The common name of a described user points to its name unless the file has one. */
    if (user->certificate && user->common_name == user->name &&
        strcmp(common_name_of(old), user->name) != 0) {
        return REJECT(planner, described->line,
                      "the user %s has another common name in the cluster, so it needs common_name",
                      user->name);
    }
    struct apply_change change = {APPLY_SET_PERMISSIONS, .user = user, .old_user = old};
    if (!has_same_permissions(user, old)) {
        if (user->keyspace != NULL && !described->names_prefixes) {
            return REJECT(planner, described->line,
                          "the user %s is limited to prefixes in the cluster; to give it all keys, "
                          "write read: \"\" and write: \"\"",
                          user->name);
        }
        user->permissions_hash = old->permissions_hash;
        add_change(planner, change);
    }
    if (user->certificate ? !has_same_certificate(user, old)
                          : token_fingerprint_of(user) != old->token_fingerprint) {
        change.action = user->certificate ? APPLY_REPLACE_CERTIFICATE : APPLY_REPLACE_TOKEN;
        add_change(planner, change);
    }
    return true;
}

static bool plan_user(struct planner *planner, struct described_user *described)
{
    user_message *user = &described->user;
    const user_message *other = claim_credentials(planner, user);
    if (other != NULL) {
        return REJECT(planner, described->line, "the users %s and %s would have the same %s",
                      other->name, user->name,
                      user->certificate ? "issuer and common name" : "token");
    }
    if (repeats_issuer(user)) {
        return REJECT(planner, described->line, "the issuers of the user %s have the same key",
                      user->name);
    }
    if (!check_keyspace_of_user(planner, described)) {
        return false;
    }
    const user_message *old = find(&planner->users, user->name);
    if (old != NULL) {
        return plan_existing_user(planner, described, old);
    }
    add_change(planner, (struct apply_change){APPLY_ADD_USER, .user = user});
    return ++planner->user_count <= NK_USERS_MAX ||
           REJECT(planner, described->line, "a cluster can have at most %zu users", NK_USERS_MAX);
}

bool apply_plan(struct description *description, const Norikv__V1__ListKeyspacesResponse *keyspaces,
                const Norikv__V1__ListUsersResponse *users, struct nk_buf *out_changes,
                struct nk_text *reason)
{
    struct planner planner = {.description = description,
                              .changes = out_changes,
                              .reason = reason,
                              .keyspace_count = keyspaces->n_keyspaces};
    struct nk_map *const maps[] = {&planner.keyspaces, &planner.users, &planner.described_keyspaces,
                                   &planner.used_keyspaces, &planner.credentials};
    for (size_t i = 0; i < NK_COUNT_OF(maps); i++) {
        nk_map_init(maps[i]);
    }
    for (size_t i = 0; i < keyspaces->n_keyspaces; i++) {
        Norikv__V1__Keyspace *keyspace = keyspaces->keyspaces[i];
        (void)nk_map_put(&planner.keyspaces, nk_bytes_of_string(keyspace->name), keyspace);
    }
    for (size_t i = 0; i < users->n_users; i++) {
        (void)nk_map_put(&planner.users, nk_bytes_of_string(users->users[i]->name),
                         users->users[i]);
        (void)nk_map_put(&planner.used_keyspaces, nk_bytes_of_string(keyspace_of(users->users[i])),
                         &planner);
        (void)claim_credentials(&planner, users->users[i]);
        planner.user_count += strcmp(users->users[i]->name, NK_USER_ANONYMOUS) != 0;
    }
    bool is_valid = true;
    for (size_t i = 0; i < description->keyspace_count && is_valid; i++) {
        is_valid = plan_keyspace(&planner, &description->keyspaces[i]);
    }
    for (size_t i = 0; i < description->user_count && is_valid; i++) {
        is_valid = plan_user(&planner, &description->users[i]);
    }
    for (size_t i = 0; i < NK_COUNT_OF(maps); i++) {
        nk_map_deinit(maps[i]);
    }
    return is_valid;
}
