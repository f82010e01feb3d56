#include "services/admin/backup/newest_backups.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "common/registry/recovery.h"

static void add_candidate(struct shard_backup *newest, struct shard_backup candidate)
{
    bool is_newer = candidate.term != newest->term     ? candidate.term > newest->term
                    : candidate.index != newest->index ? candidate.index > newest->index
                                                       : candidate.began_ms > newest->began_ms;
    if (newest->id == NULL || is_newer) {
        *newest = candidate;
    }
}

struct corruption_search {
    const struct nk_map *marks;
    bool *shards;
};

static void check_object(void *visitor, uint32_t shard, const struct archive_object *object)
{
    struct corruption_search *search = visitor;
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    search->shards[shard] |= nk_map_get(search->marks, nk_bytes_of_string(name)) != NULL;
}

/* Returns whether the backup has an intact copy of every shard. */
static bool add_manifest(const Norikv__Internal__V1__Manifest *manifest, const struct nk_map *marks,
                         struct newest_backups *backups)
{
    const Norikv__V1__Backup *summary = manifest->summary;
    size_t id_size = strlen(summary->id) + 1;
    struct shard_backup candidate = {
        .id = memcpy(nk_arena_alloc(&backups->arena, id_size), summary->id, id_size),
        .began_ms = summary->began_ms,
    };
    for (size_t i = 0; summary->whole && i < manifest->n_empty_shards; i++) {
        add_candidate(&backups->shards[manifest->empty_shards[i]], candidate);
    }
    bool *corrupt = nk_alloc_zero(summary->total_shards, sizeof *corrupt);
    if (marks->count > 0) {
        archive_manifest_visit(manifest, check_object, &(struct corruption_search){marks, corrupt});
    }
    bool complete = summary->whole && summary->n_missing_shards == 0;
    for (size_t i = 0; i < manifest->n_shards; i++) {
        const Norikv__V1__BackupShard *shard = manifest->shards[i]->summary;
        candidate.term = shard->term;
        candidate.index = shard->index;
        struct shard_backup *newest =
            corrupt[shard->id] ? backups->corrupt_shards : backups->shards;
        add_candidate(&newest[shard->id], candidate);
        complete &= !corrupt[shard->id];
    }
    nk_free(corrupt);
    return complete;
}

/* Adds one backup, and sets *out_done if the older backups in its directory are irrelevant, because
 * it is complete and intact or belongs to another cluster. A manifest that cannot be restored is
 * ignored. A backup of this cluster that cannot be authenticated is reported as an error, because
 * it may be either the newest backup or a forgery. */
static enum nk_err read_backup(const struct archive *archive, const char *id,
                               const struct nk_map *marks, const struct admin_identity *identity,
                               struct newest_backups *backups, bool *out_done,
                               struct nk_text *reason)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    Norikv__Internal__V1__Manifest *manifest;
    struct archive_label label;
    enum nk_err err = archive_manifest_get_labeled(archive, id, &arena, &manifest, &label, reason);
    if (err == NK_OK) {
        *out_done = !archive_manifest_has_origin(manifest, identity->cluster_id) ||
                    manifest->summary->total_shards != identity->total_shards;
        err = *out_done ? NK_OK : archive_manifest_require_authentic(archive, manifest, reason);
        *out_done = *out_done || (err == NK_OK && add_manifest(manifest, marks, backups));
    } else if (err == NK_UNAUTHENTICATED) {
        *out_done = !nk_cluster_id_descends_from(identity->cluster_id, label.origin);
    }
    if (err == NK_UNAUTHENTICATED && !*out_done && !backups->skipped_unauthenticated) {
        backups->skipped_unauthenticated = true;
        nk_copy_string(backups->error, sizeof backups->error, reason->data);
    }
    if (err == NK_NOT_FOUND || err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW ||
        err == NK_UNAUTHENTICATED || err == NK_AWAITING_RESTORE) {
        nk_text_init(reason, reason->data, reason->capacity);
        err = NK_OK;
    }
    nk_arena_deinit(&arena);
    return err;
}

static int compare_newest_first(const void *a, const void *b)
{
    uint64_t left = archive_operation_of(*(const char *const *)a);
    uint64_t right = archive_operation_of(*(const char *const *)b);
    return (left < right) - (left > right);
}

static enum nk_err read_directory(const struct archive *archive,
                                  const struct admin_identity *identity,
                                  struct newest_backups *backups, struct nk_text *reason)
{
    struct nk_buf names = {0};
    enum nk_err err = archive_list_backups(archive, &names, reason);
    const char **ids = NULL;
    size_t count = 0;
    size_t capacity = 0;
    for (size_t at = 0; at < names.size; at += strlen(ids[count - 1]) + 1) {
        ids = nk_grow(ids, count, &capacity, sizeof *ids);
        ids[count++] = (const char *)names.data + at;
    }
    if (count > 0) {
        qsort(ids, count, sizeof *ids, compare_newest_first);
    }
    struct nk_map marks;
    nk_map_init(&marks);
    err = err == NK_OK ? archive_list_corrupt_objects(archive, &marks, reason) : err;
    bool done = false;
    for (size_t i = 0; i < count && err == NK_OK && !done; i++) {
        err = read_backup(archive, ids[i], &marks, identity, backups, &done, reason);
    }
    nk_map_deinit(&marks);
    nk_free(ids);
    nk_buf_deinit(&names);
    return err;
}

void newest_backups_read(const struct nk_target *target, const struct admin_identity *identity,
                         struct newest_backups *out_backups)
{
    size_t size = identity->total_shards * sizeof *out_backups->shards;
    nk_arena_init(&out_backups->arena, 4 * NK_KIB, 0);
    out_backups->shards = memset(nk_arena_alloc(&out_backups->arena, size), 0, size);
    out_backups->corrupt_shards = memset(nk_arena_alloc(&out_backups->arena, size), 0, size);
    out_backups->error[0] = '\0';
    out_backups->skipped_unauthenticated = false;
    char memory[ADMIN_TEXT_SIZE];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct archive *archives;
    size_t count;
    enum nk_err err = archive_list(target, &archives, &count, &reason);
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        err = read_directory(&archives[i], identity, out_backups, &reason);
    }
    nk_free(archives);
    if (err != NK_OK) {
        out_backups->skipped_unauthenticated = false;
        nk_copy_string(out_backups->error, sizeof out_backups->error,
                       reason.size > 0 ? memory : nk_err_name(err));
    }
}

void newest_backups_deinit(struct newest_backups *backups)
{
    nk_arena_deinit(&backups->arena);
}
