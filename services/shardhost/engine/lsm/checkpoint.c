#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/directory.h"
#include "services/shardhost/engine/lsm/table_check.h"
#include "services/shardhost/engine/lsm/names.h"

struct lsm_checkpoint {
    struct lsm_db *db;

    /* This reference prevents the table files from being deleted. */
    struct lsm_version *version;
    struct lsm_position position;
    uint64_t number_next;
};

struct lsm_checkpoint *lsm_checkpoint_begin(struct lsm_db *db)
{
    struct lsm_checkpoint *checkpoint = nk_alloc_zero(1, sizeof *checkpoint);
    checkpoint->db = db;
    checkpoint->version = lsm_version_ref(db->versions.current);
    checkpoint->position = db->versions.durable;
    checkpoint->number_next = atomic_load_explicit(&db->versions.number_next, memory_order_relaxed);
    db->snapshot_count++;
    return checkpoint;
}

bool lsm_has_unflushed_records(const struct lsm_db *db)
{
    return db->memtable_bytes > 0 || lsm_db_is_clearing(db);
}

struct lsm_checkpoint *lsm_checkpoint_begin_latest(struct lsm_db *db)
{
    NK_ASSERT(!lsm_has_unflushed_records(db));
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(db);
    checkpoint->position = db->position;
    return checkpoint;
}

void lsm_checkpoint_end(struct lsm_checkpoint **checkpoint)
{
    if (*checkpoint == NULL) {
        return;
    }
    struct lsm_db *db = (*checkpoint)->db;
    NK_ASSERT(db->snapshot_count > 0);
    db->snapshot_count--;
    lsm_version_release(&(*checkpoint)->version);
    lsm_db_changed(db);
    nk_free(*checkpoint);
    *checkpoint = NULL;
}

void lsm_checkpoint_applied(const struct lsm_checkpoint *checkpoint,
                            struct lsm_sequence *out_applied, struct nk_bytes *out_state)
{
    *out_applied = checkpoint->position.applied;
    *out_state = nk_bytes_of(checkpoint->position.state, checkpoint->position.state_size);
}

bool lsm_checkpoint_pins_obsolete_tables(const struct lsm_checkpoint *checkpoint)
{
    return lsm_version_has_obsolete_tables(checkpoint->version);
}

/* ---- Listing and reading (any thread) ---- */

void lsm_checkpoint_list(const struct lsm_checkpoint *checkpoint,
                         void (*visit)(void *visitor, const char *file, uint64_t size,
                                       uint32_t digest),
                         void *visitor)
{
    struct nk_buf manifest = {0};
    lsm_manifest_encode(&checkpoint->position, checkpoint->number_next, checkpoint->version,
                        &manifest);
    visit(visitor, LSM_MANIFEST_NAME, manifest.size, 0);
    nk_buf_deinit(&manifest);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &checkpoint->version->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            const struct lsm_table_meta *meta = lsm_table_meta(level->tables[t]);
            char name[LSM_FILE_NAME_BYTES_MAX];
            lsm_table_name(meta->number, name);
            visit(visitor, name, meta->size_bytes, meta->digest);
        }
    }
}

static enum nk_err read_table(const struct lsm_checkpoint *checkpoint, const char *file,
                              uint64_t offset, size_t size_max, struct nk_buf *out_data,
                              uint64_t *out_size)
{
    const struct nk_fs *fs = checkpoint->db->engine->io.fs;
    char path[NK_PATH_BYTES_MAX];
    lsm_path(checkpoint->db->versions.directory, file, path);
    struct nk_file *opened = NULL;
    enum nk_err err = nk_fs_open(fs, path, NK_FS_READ, &opened);
    if (err == NK_OK) {
        err = nk_fs_size(fs, opened, out_size);
    }
    if (err == NK_OK) {
        size_t size = (size_t)nk_min_u64(size_max, *out_size - nk_min_u64(offset, *out_size));
        size_t got = 0;
        err = nk_fs_pread(fs, opened, offset, nk_buf_extend(out_data, size), size, &got);
        err = err == NK_OK && got < size ? NK_IO : err;
    }
    nk_fs_close(fs, &opened);
    return err;
}

enum nk_err lsm_checkpoint_read(const struct lsm_checkpoint *checkpoint, const char *file,
                                uint64_t offset, size_t size_max, struct nk_buf *out_data,
                                uint64_t *out_size)
{
    uint64_t number;
    if (lsm_table_name_parse(file, &number)) {
        return read_table(checkpoint, file, offset, size_max, out_data, out_size);
    }
    if (strcmp(file, LSM_MANIFEST_NAME) != 0) {
        return NK_NOT_FOUND;
    }
    struct nk_buf manifest = {0};
    lsm_manifest_encode(&checkpoint->position, checkpoint->number_next, checkpoint->version,
                        &manifest);
    size_t start = (size_t)nk_min_u64(offset, manifest.size);
    *out_size = manifest.size;
    nk_buf_append(out_data,
                  nk_bytes_of(manifest.data + start, nk_min_size(size_max, manifest.size - start)));
    nk_buf_deinit(&manifest);
    return NK_OK;
}

/* ---- Saving (any thread) ---- */

static enum nk_err link_saved_tables(const struct lsm_checkpoint *checkpoint, const char *directory)
{
    const struct nk_fs *fs = checkpoint->db->engine->io.fs;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &checkpoint->version->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            char name[LSM_FILE_NAME_BYTES_MAX];
            char from[NK_PATH_BYTES_MAX];
            char to[NK_PATH_BYTES_MAX];
            lsm_table_name(lsm_table_meta(level->tables[t])->number, name);
            lsm_path(checkpoint->db->versions.directory, name, from);
            lsm_path(directory, name, to);
            enum nk_err err = nk_fs_link(fs, from, to);
            if (err != NK_OK && err != NK_CONFLICT && err != NK_NOT_FOUND) {
                return err;
            }
        }
    }
    return nk_fs_sync_dir(fs, directory);
}

static enum nk_err write_saved_manifest(const struct lsm_checkpoint *checkpoint,
                                        const char *directory)
{
    const struct nk_fs *fs = checkpoint->db->engine->io.fs;
    char temporary[NK_PATH_BYTES_MAX];
    char path[NK_PATH_BYTES_MAX];
    lsm_path(directory, LSM_MANIFEST_NEW_NAME, temporary);
    lsm_path(directory, LSM_MANIFEST_NAME, path);
    struct nk_buf manifest = {0};
    lsm_manifest_encode(&checkpoint->position, checkpoint->number_next, checkpoint->version,
                        &manifest);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_remove(fs, temporary);
    if (err == NK_OK || err == NK_NOT_FOUND) {
        err = nk_fs_open(fs, temporary, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, nk_buf_bytes(&manifest));
    }
    if (err == NK_OK) {
        err = nk_fs_sync(fs, file);
    }
    nk_fs_close(fs, &file);
    nk_buf_deinit(&manifest);
    if (err == NK_OK) {
        err = nk_fs_rename(fs, temporary, path);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, directory) : err;
}

enum nk_err lsm_checkpoint_save(const struct lsm_checkpoint *checkpoint, const char *directory)
{
    _Atomic uint64_t durable_parent = 0;
    enum nk_err err =
        lsm_directory_make_cached(checkpoint->db->engine->io.fs, directory, &durable_parent);
    if (err == NK_OK) {
        err = link_saved_tables(checkpoint, directory);
    }
    return err == NK_OK ? write_saved_manifest(checkpoint, directory) : err;
}

/* ---- Verifying (any thread) ---- */

/* The file is verified through a new table object, because the database's object may have cached
 * blocks that were read before the file became corrupt. */
static enum nk_err check_table(struct lsm_db *db, struct lsm_table *table)
{
    enum nk_err err = lsm_table_check_memory(table);
    if (err != NK_OK) {
        return err;
    }
    struct lsm_table *uncached;
    lsm_table_new(&db->engine->io, db->versions.directory, db->versions.faults,
                  lsm_table_meta(table), &uncached);
    err = lsm_table_check(uncached);
    lsm_table_release(&uncached);
    return err;
}

/* Returns the table with the highest number that does not exceed `number`, or NULL. */
static struct lsm_table *find_table(const struct lsm_version *version, uint64_t number)
{
    struct lsm_table *found = NULL;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < version->levels[i].count; t++) {
            struct lsm_table *table = version->levels[i].tables[t];
            uint64_t candidate = lsm_table_meta(table)->number;
            if (candidate <= number &&
                (found == NULL || candidate > lsm_table_meta(found)->number)) {
                found = table;
            }
        }
    }
    return found;
}

enum nk_err lsm_checkpoint_check(const struct lsm_checkpoint *checkpoint, const char *file)
{
    uint64_t number;
    struct lsm_table *table =
        lsm_table_name_parse(file, &number) ? find_table(checkpoint->version, number) : NULL;
    bool found = table != NULL && lsm_table_meta(table)->number == number;
    return found ? check_table(checkpoint->db, table) : NK_OK;
}

enum nk_err lsm_checkpoint_check_next(const struct lsm_checkpoint *checkpoint, uint64_t *number,
                                      uint64_t *out_bytes)
{
    struct lsm_table *table =
        find_table(checkpoint->version, *number != 0 ? *number - 1 : UINT64_MAX);
    *number = table != NULL ? lsm_table_meta(table)->number : 0;
    *out_bytes = table != NULL ? lsm_table_meta(table)->size_bytes : 0;
    return table != NULL ? check_table(checkpoint->db, table) : NK_OK;
}
