#include "services/admin/backup/restore_keyspaces.h"

#include <stdlib.h>

#include "common/base/hash.h"
#include "common/base/keyspace_instance.h"
#include "common/registry/users.h"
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

size_t restore_keyspaces_add_records(struct admin *admin,
                                     const Norikv__Internal__V1__Manifest *manifest,
                                     const uint32_t *shards, size_t shard_count)
{
    size_t unmatched_count = 0;
    struct nk_buf buffer = {0};
    keyspaces_of_backup(manifest, &buffer);
    keyspace_record *records = (void *)buffer.data;
    for (size_t i = 0; i < buffer.size / sizeof *records; i++) {
        struct nk_bytes name = nk_bytes_of_string(records[i].name);
        uint32_t shard = nk_shard_of_key(name, admin->identity.total_shards);
        const keyspace_record *record = keyspaces_find(admin, records[i].name);
        if (shards != NULL &&
            bsearch(&shard, shards, shard_count, sizeof shard, nk_compare_u32) == NULL) {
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
