#include "services/admin/backup/former_directories.h"

#include "common/base/alloc.h"
#include "services/admin/state/messages.h"

#define DIRECTORIES_MAX ((size_t)16)

backup_set *former_directories_find(const Norikv__Internal__V1__BackupOwnership *record,
                                    const char *directory)
{
    for (size_t i = 0; i < record->n_former; i++) {
        if (strcmp(record->former[i]->directory, directory) == 0) {
            return record->former[i];
        }
    }
    return NULL;
}

/* Determines from the first readable manifest among `ids` whether the cluster has written the
 * directory. */
static enum nk_err check_origin(const struct archive *archive, const struct nk_buf *ids,
                                const uint8_t cluster_id[16], bool *out_is_own,
                                struct nk_text *reason)
{
    *out_is_own = false;
    for (size_t at = 0; at < ids->size; at += strlen((const char *)ids->data + at) + 1) {
        struct nk_arena arena;
        nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
        Norikv__Internal__V1__Manifest *manifest;
        enum nk_err err =
            archive_manifest_get(archive, (const char *)ids->data + at, &arena, &manifest, reason);
        *out_is_own = err == NK_OK && archive_manifest_has_origin(manifest, cluster_id);
        nk_arena_deinit(&arena);
        if (err != NK_NOT_FOUND && err != NK_CORRUPT && err != NK_FORMAT_TOO_NEW &&
            err != NK_UNAUTHENTICATED && err != NK_AWAITING_RESTORE) {
            return err;
        }
        nk_text_init(reason, reason->data, reason->capacity);
    }
    return NK_OK;
}

static void add_directory(Norikv__Internal__V1__BackupOwnership *record,
                          const struct archive *archive, const struct nk_buf *ids)
{
    backup_set *set = former_directories_find(record, archive->cluster_id);
    if (set == NULL) {
        set = backup_set_new(archive);
        message_append(&record->former, &record->n_former, set);
    }
    for (size_t at = 0; at < ids->size; at += strlen((const char *)ids->data + at) + 1) {
        backup_set_add(set, (const char *)ids->data + at);
    }
    size_t total = 0;
    for (size_t i = 0; i < record->n_former; i++) {
        total += backup_set_count(record->former[i]);
    }
    while (total > BACKUP_SET_MAX || record->n_former > DIRECTORIES_MAX) {
        total -= backup_set_count(record->former[record->n_former - 1]);
        message_remove(&record->former, &record->n_former, record->n_former - 1);
    }
}

enum nk_err former_directories_search(Norikv__Internal__V1__BackupOwnership *record,
                                      const struct archive *current, const uint8_t cluster_id[16],
                                      struct nk_text *reason)
{
    struct archive *archives;
    size_t count;
    enum nk_err err = archive_list(current->target, &archives, &count, reason);
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        if (strcmp(archives[i].cluster_id, current->cluster_id) == 0) {
            continue;
        }
        struct nk_buf ids = {0};
        bool is_own = false;
        err = archive_list_backups(&archives[i], &ids, reason);
        err = err == NK_OK ? check_origin(&archives[i], &ids, cluster_id, &is_own, reason) : err;
        if (is_own) {
            add_directory(record, &archives[i], &ids);
        }
        nk_buf_deinit(&ids);
    }
    nk_free(archives);
    return err;
}
