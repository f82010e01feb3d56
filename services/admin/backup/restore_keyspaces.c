#include "services/admin/backup/restore_keyspaces.h"

#include <stdlib.h>

#include "common/base/hash.h"
#include "common/base/keyspace_instance.h"
#include "common/base/map.h"
#include "common/registry/issuers.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "services/admin/backup/archive/archive.h"

/* Returns the backup's record of a name, or one with the instance 0 and no quota. */
static keyspace_record find_in_backup(const Norikv__Internal__V1__Manifest *manifest,
                                      const char *name)
{
    keyspace_record found = NORIKV__INTERNAL__V1__KEYSPACE_RECORD__INIT;
    struct nk_buf buffer = {0};
    keyspaces_of_backup(manifest, &buffer);
    const keyspace_record *records = (const void *)buffer.data;
    for (size_t i = 0; i < buffer.size / sizeof *records; i++) {
        found = strcmp(records[i].name, name) == 0 ? records[i] : found;
    }
    nk_buf_deinit(&buffer);
    return found;
}

const char *restore_keyspaces_find_conflict(const struct admin *admin,
                                            const Norikv__Internal__V1__Manifest *manifest)
{
    const char *name = NULL;
    struct nk_buf buffer = {0};
    keyspaces_of_backup(manifest, &buffer);
    const keyspace_record *records = (const void *)buffer.data;
    for (size_t i = 0; i < buffer.size / sizeof *records && name == NULL; i++) {
        const keyspace_record *record = keyspaces_find(admin, records[i].name);
        name = record != NULL && record->id != records[i].id ? record->name : NULL;
    }
    nk_buf_deinit(&buffer);
    return name;
}

static bool is_in_shards(const struct admin *admin, const char *name, const uint32_t *shards,
                         size_t shard_count)
{
    uint32_t shard = nk_shard_of_key(nk_bytes_of_string(name), admin->identity.total_shards);
    return shards == NULL ||
           bsearch(&shard, shards, shard_count, sizeof shard, nk_compare_u32) != NULL;
}

size_t restore_keyspaces_add_records(struct admin *admin,
                                     const Norikv__Internal__V1__Manifest *manifest,
                                     const uint32_t *shards, size_t shard_count)
{
    size_t unmatched_count = 0;
    struct nk_buf buffer = {0};
    keyspaces_of_backup(manifest, &buffer);
    keyspace_record *records = (void *)buffer.data;
    for (size_t i = 0; i < buffer.size / sizeof *records; i++) {
        const keyspace_record *record = keyspaces_find(admin, records[i].name);
        if (!is_in_shards(admin, records[i].name, shards, shard_count)) {
            continue;
        }
        if (record != NULL) {
            unmatched_count += record->id != records[i].id;
        } else if (!keyspaces_add(admin, &records[i])) {
            unmatched_count++;
        }
    }
    nk_buf_deinit(&buffer);
    return unmatched_count;
}

static bool has_same_certificate(const Norikv__V1__User *a, const Norikv__V1__User *b)
{
    bool shares_issuer = false;
    for (size_t i = 0; i < a->n_issuers && !nk_user_is_unbound(a); i++) {
        for (size_t k = 0; k < b->n_issuers; k++) {
            shares_issuer |= nk_bytes_equal(nk_bytes_of_binary(a->issuers[i]->fingerprint),
                                            nk_bytes_of_binary(b->issuers[k]->fingerprint));
        }
    }
    return shares_issuer && strcmp(nk_user_common_name(a), nk_user_common_name(b)) == 0;
}

/* Returns whether a user of a backup still exists with the same keyspace and credential, and is
 * confirmed on both sides. The name of a certificate is no credential without its issuer. */
static bool is_current_tenant(const struct admin *admin, const Norikv__V1__User *user)
{
    const Norikv__V1__User *current =
        user_index_find_user(system_record_index(admin->users), user->name);
    return current != NULL && current->keyspace != NULL && !user->keyspace->unconfirmed &&
           !current->keyspace->unconfirmed &&
           strcmp(current->keyspace->name, user->keyspace->name) == 0 &&
           (user->certificate ? has_same_certificate(user, current)
                              : nk_bytes_equal(nk_bytes_of_binary(current->token_sha256),
                                               nk_bytes_of_binary(user->token_sha256)));
}

/* Adds the keyspaces whose current users cannot receive the keys of another tenant. */
static void collect_safe_names(const struct admin *admin,
                               const Norikv__Internal__V1__Manifest *manifest, struct nk_map *names)
{
    /* Users without an instance cannot reach keys that have one. */
    for (size_t i = 0; i < manifest->n_keyspaces; i++) {
        keyspace_record *record = manifest->keyspaces[i];
        if (record->id != 0) {
            (void)nk_map_put(names, nk_bytes_of_string(record->name), record);
        }
    }

    /* Unless it had a tenant, the default keyspace holds the keys of anonymous clients. */
    bool has_default_tenant = false;
    for (size_t i = 0; i < manifest->n_users; i++) {
        Norikv__V1__User *user = manifest->users[i];
        if (user->keyspace == NULL) {
            continue;
        }
        has_default_tenant |= strcmp(user->keyspace->name, NK_DEFAULT_KEYSPACE) == 0 &&
                              strcmp(user->name, NK_USER_ANONYMOUS) != 0;
        if (is_current_tenant(admin, user)) {
            (void)nk_map_put(names, nk_bytes_of_string(user->keyspace->name), user);
        }
    }
    if (!has_default_tenant) {
        (void)nk_map_put(names, nk_bytes_of_string(NK_DEFAULT_KEYSPACE), names);
    }
}

void restore_keyspaces_find_doubtful_users(struct admin *admin,
                                           const Norikv__Internal__V1__Manifest *manifest,
                                           const char *name, const uint32_t *shards,
                                           size_t shard_count, struct nk_buf *out)
{
    /* A name that this cluster has reused since it has had records has a new instance, except for
     * the default keyspace. */
    bool is_own =
        manifest->has_records && archive_manifest_has_origin(manifest, admin->identity.cluster_id);
    struct nk_map safe;
    nk_map_init(&safe);
    collect_safe_names(admin, manifest, &safe);
    const Norikv__Internal__V1__UserList *list = system_record_value(admin->users);
    for (size_t i = 0; i < list->n_users; i++) {
        Norikv__V1__KeyspaceAccess *access = list->users[i]->keyspace;
        if (access != NULL && access->id == 0 && !access->unconfirmed &&
            (!is_own || strcmp(access->name, NK_DEFAULT_KEYSPACE) == 0) &&
            nk_map_get(&safe, nk_bytes_of_string(access->name)) == NULL &&
            (name != NULL ? strcmp(access->name, name) == 0
                          : is_in_shards(admin, access->name, shards, shard_count))) {
            nk_buf_append(out, nk_bytes_of(&access, sizeof(Norikv__V1__KeyspaceAccess *)));
        }
    }
    nk_map_deinit(&safe);
}

bool restore_keyspaces_is_reused(const struct admin *admin,
                                 const Norikv__Internal__V1__Manifest *manifest, const char *name)
{
    const keyspace_record *record = keyspaces_find(admin, name);
    return record != NULL && record->id != find_in_backup(manifest, name).id;
}

uint64_t restore_keyspaces_instance_in_backup(const Norikv__Internal__V1__Manifest *manifest,
                                              const char *name)
{
    return find_in_backup(manifest, name).id;
}

bool restore_keyspaces_add_copy(struct admin *admin, const Norikv__Internal__V1__Manifest *manifest,
                                const char *source, const char *new_name, uint64_t random)
{
    keyspace_record record = find_in_backup(manifest, source);
    record.name = (char *)(new_name[0] != '\0' ? new_name : source);
    if (strcmp(record.name, NK_DEFAULT_KEYSPACE) == 0) {
        return true;
    }

    /* A keyspace that is restored under its own name is the same instance, so that its other
     * backups can still be restored. With a new name, even an equal one, the keys may not belong to
     * the backup's record. The instance 0 identifies a keyspace only within its own cluster. */
    if (new_name[0] != '\0' ||
        (!nk_keyspace_is_bound(record.id) &&
         !archive_manifest_has_origin(manifest, admin->identity.cluster_id))) {
        record.id = nk_keyspace_new_instance(random);
    }
    return keyspaces_add(admin, &record);
}
