/* The manifests at the target are the only record of which objects the backups need. FORMAT.md
 * explains why a sweep is safe without a lock. */

#include "services/admin/backup/archive/archive.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "proto/frame.h"

#include "names.h"

/* The offset of the abbreviated cluster ID within a backup ID. */
#define CLUSTER_IN_ID 16

struct names {
    char **list;
    size_t count;
    size_t capacity;
};

static void add_name(void *visitor, const char *name)
{
    struct names *names = visitor;
    if (strlen(name) < ARCHIVE_NAME_SIZE) {
        names->list = nk_grow(names->list, names->count, &names->capacity, sizeof *names->list);
        names->list[names->count++] = nk_strdup(name);
    }
}

static void add_entry_name(void *visitor, const struct nk_target_entry *entry)
{
    add_name(visitor, entry->name);
}

static int compare_by_operation(const void *a, const void *b)
{
    const char *left = *(char *const *)a;
    const char *right = *(char *const *)b;
    uint64_t first = archive_operation_of(left);
    uint64_t second = archive_operation_of(right);
    return first != second ? (first > second) - (first < second) : strcmp(left, right);
}

static enum nk_err list_names(const struct nk_target *target, const char *directory,
                              struct names *out_names, struct nk_text *reason)
{
    *out_names = (struct names){0};
    enum nk_err err = target->ops->list(target->ctx, directory, add_entry_name, out_names, reason);
    if (out_names->count > 0) {
        qsort(out_names->list, out_names->count, sizeof *out_names->list, compare_by_operation);
    }
    return err;
}

static enum nk_err list_directory(const struct archive *archive, const char *directory,
                                  struct names *out_names, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    return list_names(archive->target, archive_path(archive, directory, "", path), out_names,
                      reason);
}

static bool has_name(const struct names *names, const char *name)
{
    bool found = false;
    for (size_t i = 0; i < names->count && !found; i++) {
        found = strcmp(names->list[i], name) == 0;
    }
    return found;
}

static void free_names(struct names *names)
{
    for (size_t i = 0; i < names->count; i++) {
        nk_free(names->list[i]);
    }
    nk_free(names->list);
}

/* ---- Clusters ---- */

enum nk_err archive_list(const struct nk_target *target, struct archive **out_archives,
                         size_t *out_count, struct nk_text *reason)
{
    struct names names;
    enum nk_err err = list_names(target, "", &names, reason);
    struct archive *archives = nk_alloc_zero(names.count + 1, sizeof *archives);
    size_t count = 0;
    for (size_t i = 0; i < names.count && err == NK_OK; i++) {
        const size_t size = sizeof archives->cluster_id - 1;
        if (strspn(names.list[i], "0123456789abcdef") == size && names.list[i][size] == '\0') {
            archives[count].target = target;
            memcpy(archives[count++].cluster_id, names.list[i], size);
        }
    }
    free_names(&names);
    *out_archives = archives;
    *out_count = count;
    return err;
}

static void append_backup_id(void *ids, const struct nk_target_entry *entry)
{
    if (archive_backup_id_valid(entry->name)) {
        nk_buf_append(ids, nk_bytes_of(entry->name, strlen(entry->name) + 1));
    }
}

enum nk_err archive_list_backups(const struct archive *archive, struct nk_buf *out_ids,
                                 struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    return target->ops->list(target->ctx, archive_path(archive, ARCHIVE_BACKUPS, "", path),
                             append_backup_id, out_ids, reason);
}

static enum nk_err list_marks(const struct archive *archive, const char *directory,
                              struct nk_map *out_names, struct nk_text *reason)
{
    struct names marks;
    enum nk_err err = list_directory(archive, directory, &marks, reason);
    for (size_t i = 0; i < marks.count; i++) {
        (void)nk_map_put(out_names, nk_bytes_of_string(marks.list[i]), out_names);
    }
    free_names(&marks);
    return err;
}

enum nk_err archive_list_corrupt_objects(const struct archive *archive, struct nk_map *out_names,
                                         struct nk_text *reason)
{
    return list_marks(archive, ARCHIVE_CORRUPTION_MARKS, out_names, reason);
}

enum nk_err archive_find(const struct nk_target *target, const char *id,
                         struct archive *out_archive, struct nk_text *reason)
{
    struct archive *archives;
    size_t count;
    bool found = false;
    enum nk_err err = archive_list(target, &archives, &count, reason);
    for (size_t i = 0; i < count && err == NK_OK && !found; i++) {
        struct names names = {0};
        if (memcmp(archives[i].cluster_id, id + CLUSTER_IN_ID, 8) == 0) {
            err = list_directory(&archives[i], ARCHIVE_BACKUPS, &names, reason);
        }
        found = has_name(&names, id);
        free_names(&names);
        *out_archive = archives[i];
    }
    nk_free(archives);
    if (err == NK_OK && !found) {
        nk_text_printf(reason, "no such backup: %s at %s", id, target->name);
        return NK_NOT_FOUND;
    }
    return err;
}

/* ---- The catalog ---- */

struct manifest_scan {
    struct archive_catalog *catalog;
    bool corrupt;
    bool archived;
};

static void add_object(void *visitor, uint32_t, const struct archive_object *object)
{
    struct manifest_scan *manifest_scan = visitor;
    struct archive_catalog *catalog = manifest_scan->catalog;
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    struct nk_bytes key = nk_bytes_of_string(name);
    manifest_scan->corrupt |= nk_map_get(&catalog->corrupt, key) != NULL;
    manifest_scan->archived |= nk_map_get(&catalog->archived, key) != NULL;
    if (nk_map_get(&catalog->objects, key) == NULL) {
        void *copy = nk_arena_alloc(&catalog->arena, sizeof *object);
        (void)nk_map_put(&catalog->objects, key, memcpy(copy, object, sizeof *object));
    }
}

static void add_backup(struct archive_catalog *catalog, const Norikv__V1__Backup *summary)
{
    struct nk_buf packed = {0};
    nk_pack(&summary->base, &packed);
    catalog->backups[catalog->count++] = (Norikv__V1__Backup *)nk_unpack(
        &norikv__v1__backup__descriptor, nk_buf_bytes(&packed), &catalog->arena);
    nk_buf_deinit(&packed);
}

static Norikv__V1__Backup__State
state_of_intact_backup(const struct archive *archive,
                       const Norikv__Internal__V1__Manifest *manifest)
{
    if (archive_manifest_lacks_authentication(archive, manifest)) {
        return NORIKV__V1__BACKUP__STATE__UNAUTHENTICATED;
    }
    return manifest->summary->n_missing_shards > 0 ? NORIKV__V1__BACKUP__STATE__INCOMPLETE
                                                   : NORIKV__V1__BACKUP__STATE__GOOD;
}

static enum nk_err read_backup(const struct archive *archive, char *id,
                               struct archive_catalog *catalog, struct nk_text *reason)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * ARCHIVE_MANIFEST_BYTES_MAX);
    struct manifest_scan manifest_scan = {.catalog = catalog};
    Norikv__Internal__V1__Manifest *manifest;
    Norikv__V1__Backup summary = NORIKV__V1__BACKUP__INIT;
    struct archive_label label = {0};
    enum nk_err err = archive_manifest_get_labeled(archive, id, &arena, &manifest, &label, reason);
    if (err == NK_OK) {
        archive_manifest_visit(manifest, add_object, &manifest_scan);
        summary = *manifest->summary;
        summary.state = manifest_scan.corrupt    ? NORIKV__V1__BACKUP__STATE__CORRUPT
                        : manifest_scan.archived ? NORIKV__V1__BACKUP__STATE__ARCHIVED
                                                 : state_of_intact_backup(archive, manifest);
        add_backup(catalog, &summary);
    } else if (err == NK_NOT_FOUND) {
        /* The backup was deleted concurrently. A newer backup that is not listed yet may reuse its
         * objects, so treat every object as potentially referenced. */
        catalog->unknown_through = UINT64_MAX;
    } else if (err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW || err == NK_UNAUTHENTICATED ||
               err == NK_AWAITING_RESTORE) {
        char key_text[ARCHIVE_KEY_ID_SIZE];
        catalog->unknown_through = nk_max_u64(catalog->unknown_through, archive_operation_of(id));
        summary.id = id;
        summary.cluster_id = (char *)archive->cluster_id;
        summary.key_id = archive_format_key_id(label.key_id, key_text);
        summary.state = err == NK_UNAUTHENTICATED    ? NORIKV__V1__BACKUP__STATE__LOCKED
                        : err == NK_AWAITING_RESTORE ? NORIKV__V1__BACKUP__STATE__ARCHIVED
                                                     : NORIKV__V1__BACKUP__STATE__UNREADABLE;
        add_backup(catalog, &summary);
    } else {
        nk_arena_deinit(&arena);
        return err;
    }
    nk_text_init(reason, reason->data, reason->capacity);
    nk_arena_deinit(&arena);
    return NK_OK;
}

/* Adds `id` to `ids` if its manifest exists. */
static enum nk_err add_unlisted(const struct archive *archive, const char *id, struct names *ids,
                                struct nk_text *reason)
{
    if (has_name(ids, id)) {
        return NK_OK;
    }
    bool exists = false;
    enum nk_err err = archive_manifest_exists(archive, id, &exists, reason);
    if (exists) {
        add_name(ids, id);
        qsort(ids->list, ids->count, sizeof *ids->list, compare_by_operation);
    }
    return err;
}

enum nk_err archive_catalog_read(const struct archive *archive, struct archive_catalog *catalog,
                                 struct nk_text *reason)
{
    return archive_catalog_read_with(archive, NULL, 0, catalog, reason);
}

enum nk_err archive_catalog_read_with(const struct archive *archive, char *const *known_ids,
                                      size_t known_count, struct archive_catalog *catalog,
                                      struct nk_text *reason)
{
    *catalog = (struct archive_catalog){0};
    nk_arena_init(&catalog->arena, 64 * NK_KIB, 0);
    nk_map_init(&catalog->objects);
    nk_map_init(&catalog->corrupt);
    nk_map_init(&catalog->archived);
    struct names ids = {0};
    enum nk_err err = archive_list_corrupt_objects(archive, &catalog->corrupt, reason);
    if (err == NK_OK) {
        err = list_marks(archive, ARCHIVE_ARCHIVAL_MARKS, &catalog->archived, reason);
    }
    if (err == NK_OK) {
        err = list_directory(archive, ARCHIVE_BACKUPS, &ids, reason);
    }
    for (size_t i = 0; i < known_count && err == NK_OK; i++) {
        err = add_unlisted(archive, known_ids[i], &ids, reason);
    }
    catalog->backups = nk_arena_alloc(&catalog->arena, (ids.count + 1) * sizeof(void *));
    for (size_t i = 0; i < ids.count && err == NK_OK; i++) {
        if (archive_backup_id_valid(ids.list[i])) {
            err = read_backup(archive, ids.list[i], catalog, reason);
        }
    }
    free_names(&ids);
    return err;
}

void archive_catalog_deinit(struct archive_catalog *catalog)
{
    nk_map_deinit(&catalog->objects);
    nk_map_deinit(&catalog->corrupt);
    nk_map_deinit(&catalog->archived);
    if (catalog->backups != NULL) {
        nk_arena_deinit(&catalog->arena);
    }
    *catalog = (struct archive_catalog){0};
}

/* ---- The sweep ---- */

static bool is_garbage(const struct archive_catalog *catalog, const char *directory,
                       const char *name, uint64_t operation)
{
    uint64_t written_by = archive_operation_of(name);
    struct archive_object object;
    if (written_by > operation) {
        /* This also protects unrelated files, for which `written_by` is UINT64_MAX. */
        return false;
    }
    if (strcmp(directory, ARCHIVE_BACKUPS) == 0 || !archive_object_parse(name, &object)) {
        return strstr(name, ".part") != NULL || strncmp(name, "marker-", 7) == 0;
    }
    return written_by > catalog->unknown_through &&
           nk_map_get(&catalog->objects, nk_bytes_of_string(name)) == NULL;
}

enum nk_err archive_sweep(const struct archive *archive, const struct archive_catalog *catalog,
                          uint64_t operation, struct nk_text *reason)
{
    static const char *const directories[] = {ARCHIVE_OBJECTS, ARCHIVE_CORRUPTION_MARKS,
                                              ARCHIVE_ARCHIVAL_MARKS, ARCHIVE_BACKUPS};
    const struct nk_target *target = archive->target;
    enum nk_err err = NK_OK;
    size_t protected_count = 0;
    for (size_t d = 0; d < NK_COUNT_OF(directories) && err == NK_OK; d++) {
        struct names names;
        err = list_directory(archive, directories[d], &names, reason);
        for (size_t i = 0; i < names.count && err == NK_OK; i++) {
            char path[ARCHIVE_PATH_SIZE];
            if (is_garbage(catalog, directories[d], names.list[i], operation)) {
                err = target->ops->remove(
                    target->ctx, archive_path(archive, directories[d], names.list[i], path),
                    reason);
            }
            if (err == NK_CONFLICT) {
                nk_text_init(reason, reason->data, reason->capacity);
                protected_count++;
                err = NK_OK;
            }
        }
        free_names(&names);
    }
    if (err == NK_OK && protected_count > 0) {
        nk_text_printf(reason,
                       "the target %s does not allow the deletion of some unused files yet; the "
                       "next backup tries again; files left: %zu",
                       target->name, protected_count);
        return NK_CONFLICT;
    }
    return err;
}
