/* Receives a checkpoint from another host, reusing the tables of a previous, interrupted copy.
 *
 * The manifest stays in memory until all reusable tables have been linked. A directory with a
 * manifest therefore contains everything that was copied before, and the previous copy can be
 * removed. After a crash, at least one of the two directories is usable.
 *
 * Table contents are synced because they will become part of a database. Anything else that is lost
 * in a power failure is simply copied again.
 *
 * A table is received under a temporary name, and is renamed once it has been synced. A file whose
 * sync has failed is therefore never reused, even after a restart. The kernel may have marked its
 * unwritten pages as clean, so a second sync could succeed without making them durable. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/directory.h"
#include "services/shardhost/engine/lsm/table_check.h"

/* One call to lsm_copy_link verifies at most about LINK_BYTES bytes and looks up at most LINK_COUNT
 * tables. */
#define LINK_BYTES           ((uint64_t)(64 * NK_MIB))
#define LINK_COUNT           ((size_t)1000)

/* The temporary name is that of table 0, which no database uses. Every release deletes such a file
 * along with its directory. */
#define PARTIAL_TABLE_NUMBER 0

enum presence {
    ABSENT,
    /* An earlier process may have written the file, and it has not been verified. */
    UNCHECKED,
    CHECKED,
};

struct lsm_copy {
    struct lsm_engine *engine;
    char directory[LSM_DIRECTORY_BYTES_MAX];
    struct lsm_fault_box faults;

    /* The previous copy, which may have a predecessor of its own. NULL if there is no previous copy
     * or linking has finished. */
    struct lsm_copy *previous;

    /* The contents of the manifest, until it is written to disk. */
    struct nk_buf manifest;

    /* Set once the manifest has been received and decoded. The fields below are valid from then
     * on. */
    bool decoded;
    bool written;
    struct lsm_manifest_state state;

    /* The status of each table, indexed like state.tables. */
    enum presence *tables;

    /* The number of tables that have been searched for in the previous copies. */
    size_t searched;

    /* The index of the first table that may still be missing. */
    size_t next;

    /* The offset of the next byte to receive in the current file. */
    uint64_t offset;
    char file[LSM_FILE_NAME_BYTES_MAX];
};

static struct lsm_copy *copy_new(struct lsm_engine *engine, const char *directory)
{
    struct lsm_copy *copy = nk_alloc_zero(1, sizeof *copy);
    copy->engine = engine;
    NK_ASSERT(strlen(directory) < sizeof copy->directory);
    memcpy(copy->directory, directory, strlen(directory));
    lsm_fault_init(&copy->faults);
    lsm_manifest_state_init(&copy->state);
    return copy;
}

void lsm_copy_new(struct lsm_engine *engine, const char *directory, struct lsm_copy **previous,
                  struct lsm_copy **out_copy)
{
    *out_copy = copy_new(engine, directory);
    if (previous != NULL) {
        (*out_copy)->previous = *previous;
        *previous = NULL;
    }
}

void lsm_copy_free(struct lsm_copy **copy_p)
{
    struct lsm_copy *copy = *copy_p;
    while (copy != NULL) {
        struct lsm_copy *previous = copy->previous;
        nk_buf_deinit(&copy->manifest);
        lsm_manifest_state_deinit(&copy->state);
        lsm_fault_deinit(&copy->faults);
        nk_free(copy->tables);
        nk_free(copy);
        copy = previous;
    }
    *copy_p = NULL;
}

void lsm_copy_remove(struct lsm_copy *copy)
{
    for (const struct lsm_copy *at = copy; at != NULL; at = at->previous) {
        (void)lsm_directory_remove(at->engine->io.fs, at->directory);
    }
}

const struct lsm_fault *lsm_copy_fault(struct lsm_copy *copy)
{
    return lsm_fault_get(&copy->faults);
}

static const struct nk_fs *fs_of(const struct lsm_copy *copy)
{
    return copy->engine->io.fs;
}

static enum nk_err check_io(struct lsm_copy *copy, enum nk_err err, const char *what)
{
    return lsm_fault_check(&copy->faults, err, copy->directory, copy->file, copy->offset, what);
}

static void table_path(const struct lsm_copy *copy, size_t table, char out[NK_PATH_BYTES_MAX])
{
    char name[LSM_FILE_NAME_BYTES_MAX];
    lsm_table_name(copy->state.tables[table].meta.number, name);
    lsm_path(copy->directory, name, out);
}

static void set_tables(struct lsm_copy *copy, enum presence presence)
{
    size_t count = copy->state.table_count;
    copy->decoded = true;
    copy->tables = nk_alloc_zero(nk_max_size(count, 1), sizeof *copy->tables);
    for (size_t i = 0; i < count; i++) {
        copy->tables[i] = presence;
    }
}

enum nk_err lsm_copy_open(struct lsm_engine *engine, const char *directory,
                          struct lsm_copy **out_copy)
{
    struct lsm_copy *copy = copy_new(engine, directory);
    struct lsm_manifest manifest;
    bool committed;
    lsm_manifest_init(&manifest, engine->io.fs, copy->directory, &copy->faults);
    enum nk_err err = lsm_manifest_load(&manifest, &copy->state, &committed);
    if (err != NK_OK) {
        lsm_copy_free(&copy);
        return err;
    }
    set_tables(copy, UNCHECKED);
    copy->written = true;
    *out_copy = copy;
    return NK_OK;
}

enum nk_err lsm_read_position(struct lsm_engine *engine, const char *directory,
                              struct lsm_sequence *out_position)
{
    struct lsm_copy *copy;
    enum nk_err err = lsm_copy_open(engine, directory, &copy);
    if (err == NK_OK) {
        *out_position = copy->state.position.applied;
        lsm_copy_free(&copy);
    }
    return err;
}

/* ---- Progress ---- */

bool lsm_copy_links(const struct lsm_copy *copy)
{
    return copy->decoded && !copy->written;
}

bool lsm_copy_has_previous(const struct lsm_copy *copy)
{
    return copy->previous != NULL;
}

const char *lsm_copy_file(struct lsm_copy *copy, uint64_t *out_offset)
{
    *out_offset = copy->offset;
    if (!copy->decoded) {
        return LSM_MANIFEST_NAME;
    }
    while (copy->next < copy->state.table_count && copy->tables[copy->next] == CHECKED) {
        copy->next++;
    }
    if (!copy->written || copy->next == copy->state.table_count) {
        return NULL;
    }
    lsm_table_name(copy->state.tables[copy->next].meta.number, copy->file);
    return copy->file;
}

uint64_t lsm_copy_file_size(const struct lsm_copy *copy)
{
    return copy->decoded ? copy->state.tables[copy->next].meta.size_bytes : 0;
}

uint64_t lsm_copy_missing_bytes(const struct lsm_copy *copy)
{
    uint64_t bytes = 0;
    for (size_t i = 0; copy->written && i < copy->state.table_count; i++) {
        bytes += copy->tables[i] != CHECKED ? copy->state.tables[i].meta.size_bytes : 0;
    }
    return bytes;
}

/* Removes an existing file. Files are never overwritten in place, because they may be hard-linked
 * into a database. */
static enum nk_err remove_existing(const struct lsm_copy *copy, const char *path)
{
    enum nk_err err = nk_fs_remove(fs_of(copy), path);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err create_file(const struct lsm_copy *copy, const char *path,
                               struct nk_file **out_file)
{
    enum nk_err err = remove_existing(copy, path);
    return err == NK_OK ? nk_fs_open(fs_of(copy), path, NK_FS_CREATE, out_file) : err;
}

/* ---- Reusing previous copies ---- */

static bool same_contents(const struct lsm_table_meta *a, const struct lsm_table_meta *b)
{
    return a->digest == b->digest && a->size_bytes == b->size_bytes &&
           a->record_count == b->record_count && a->index_min == b->index_min &&
           a->index_max == b->index_max && nk_bytes_equal(a->smallest, b->smallest) &&
           nk_bytes_equal(a->largest, b->largest);
}

/* Searches `previous` and its predecessors for a table with the same contents as `meta`. Returns
 * the copy that contains the table, or NULL. */
static const struct lsm_copy *find_identical_table(const struct lsm_copy *previous,
                                                   const struct lsm_table_meta *meta,
                                                   size_t *out_table)
{
    for (; previous != NULL; previous = previous->previous) {
        for (size_t i = 0; i < previous->state.table_count; i++) {
            if (previous->tables[i] != ABSENT &&
                same_contents(&previous->state.tables[i].meta, meta)) {
                *out_table = i;
                return previous;
            }
        }
    }
    return NULL;
}

/* Verifies a complete table, and removes the file if it is corrupt. */
static enum nk_err check_table(struct lsm_copy *copy, size_t index)
{
    struct lsm_table *table;
    lsm_table_new(&copy->engine->io, copy->directory, &copy->faults,
                  &copy->state.tables[index].meta, &table);
    enum nk_err err = lsm_table_check(table);
    lsm_table_release(&table);
    if (err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW) {
        char path[NK_PATH_BYTES_MAX];
        table_path(copy, index, path);
        enum nk_err removed = nk_fs_remove(fs_of(copy), path);
        return removed == NK_OK ? NK_CORRUPT
                                : check_io(copy, removed, "cannot remove corrupt table");
    }
    copy->tables[index] = err == NK_OK ? CHECKED : ABSENT;
    return err;
}

static enum nk_err link_table(struct lsm_copy *copy, size_t index, uint64_t *checked_bytes)
{
    size_t same;
    const struct lsm_copy *previous =
        find_identical_table(copy->previous, &copy->state.tables[index].meta, &same);
    if (previous == NULL) {
        return NK_OK;
    }
    char from[NK_PATH_BYTES_MAX];
    char to[NK_PATH_BYTES_MAX];
    table_path(previous, same, from);
    table_path(copy, index, to);
    enum nk_err err = remove_existing(copy, to);
    if (err == NK_OK) {
        err = nk_fs_link(fs_of(copy), from, to);
    }
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : check_io(copy, err, "cannot link table");
    }
    if (previous->tables[same] == CHECKED) {
        copy->tables[index] = CHECKED;
        return NK_OK;
    }
    *checked_bytes += copy->state.tables[index].meta.size_bytes;
    err = check_table(copy, index);

    /* A corrupt or incomplete table is fetched again. */
    return err == NK_CORRUPT ? NK_OK : err;
}

static enum nk_err make_directory(const struct lsm_copy *copy)
{
    char path[LSM_DIRECTORY_BYTES_MAX];
    size_t size = strlen(copy->directory);
    enum nk_err err = NK_OK;
    for (size_t end = 1; end <= size && err == NK_OK; end++) {
        if (copy->directory[end] == '/' || copy->directory[end] == '\0') {
            memcpy(path, copy->directory, end);
            path[end] = '\0';
            err = nk_fs_mkdir(fs_of(copy), path);
            err = err == NK_CONFLICT ? NK_OK : err;
        }
    }
    return err;
}

static enum nk_err write_manifest(struct lsm_copy *copy)
{
    const struct nk_fs *fs = fs_of(copy);
    char path[NK_PATH_BYTES_MAX];
    lsm_path(copy->directory, LSM_MANIFEST_NAME, path);
    struct nk_file *file = NULL;
    enum nk_err err = create_file(copy, path, &file);
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, nk_buf_bytes(&copy->manifest));
    }
    if (err == NK_OK && copy->previous != NULL) {
        err = nk_fs_sync(fs, file);
    }
    nk_fs_close(fs, &file);
    if (err == NK_OK && copy->previous != NULL) {
        err = nk_fs_sync_dir(fs, copy->directory);
    }
    return check_io(copy, err, "cannot write manifest");
}

enum nk_err lsm_copy_link(struct lsm_copy *copy)
{
    NK_ASSERT(lsm_copy_links(copy));
    uint64_t checked_bytes = 0;
    size_t limit = nk_min_size(copy->searched + LINK_COUNT, copy->state.table_count);
    enum nk_err err = check_io(copy, make_directory(copy), "cannot create directory");
    while (err == NK_OK && copy->previous != NULL && copy->searched < limit &&
           checked_bytes < LINK_BYTES) {
        err = link_table(copy, copy->searched, &checked_bytes);
        copy->searched += err == NK_OK;
    }
    if (err != NK_OK || (copy->previous != NULL && copy->searched < copy->state.table_count)) {
        return err;
    }
    err = write_manifest(copy);
    if (err == NK_OK) {
        copy->written = true;
        nk_buf_deinit(&copy->manifest);
        lsm_copy_remove(copy->previous);
        lsm_copy_free(&copy->previous);
    }
    return err;
}

/* ---- Receiving files ---- */

static enum nk_err add_to_manifest(struct lsm_copy *copy, uint64_t size, struct nk_bytes data)
{
    nk_buf_append(&copy->manifest, data);
    copy->offset += data.size;
    if (copy->offset < size) {
        return NK_OK;
    }
    bool committed;
    enum nk_err err =
        lsm_manifest_decode(nk_buf_bytes(&copy->manifest), &copy->state, &committed, &copy->offset);
    if (err != NK_OK) {
        (void)lsm_fault_set(&copy->faults, err, copy->directory, LSM_MANIFEST_NAME, copy->offset,
                            "bad manifest");
        nk_buf_clear(&copy->manifest);
        lsm_manifest_state_deinit(&copy->state);
        lsm_manifest_state_init(&copy->state);
        err = NK_CORRUPT;
    } else {
        set_tables(copy, ABSENT);
    }
    copy->offset = 0;
    return err;
}

static enum nk_err add_to_table(struct lsm_copy *copy, struct nk_bytes data)
{
    const struct nk_fs *fs = fs_of(copy);
    char name[LSM_FILE_NAME_BYTES_MAX];
    char partial[NK_PATH_BYTES_MAX];
    lsm_table_name(PARTIAL_TABLE_NUMBER, name);
    lsm_path(copy->directory, name, partial);
    struct nk_file *file = NULL;
    enum nk_err err = copy->offset == 0 ? create_file(copy, partial, &file)
                                        : nk_fs_open(fs, partial, NK_FS_WRITE, &file);
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, copy->offset, data);
    }
    if (err != NK_OK || copy->offset + data.size < lsm_copy_file_size(copy)) {
        nk_fs_close(fs, &file);
        copy->offset += err == NK_OK ? data.size : 0;
        return check_io(copy, err, "cannot write table");
    }
    err = nk_fs_sync(fs, file);
    nk_fs_close(fs, &file);
    if (err == NK_OK) {
        char path[NK_PATH_BYTES_MAX];
        table_path(copy, copy->next, path);
        err = nk_fs_rename(fs, partial, path);
    }
    err = check_io(copy, err, "cannot write table");

    /* After an error, the table is fetched again from its beginning. */
    copy->offset = 0;
    return err == NK_OK ? check_table(copy, copy->next) : err;
}

enum nk_err lsm_copy_add(struct lsm_copy *copy, uint64_t size, struct nk_bytes data)
{
    uint64_t offset;
    const char *file = lsm_copy_file(copy, &offset);
    NK_ASSERT(file != NULL);
    uint64_t expected = copy->decoded ? copy->state.tables[copy->next].meta.size_bytes
                                      : nk_min_u64(size, LSM_MANIFEST_BYTES_MAX);
    enum nk_err err = NK_CORRUPT;
    if (size != expected || data.size == 0 || data.size > size - nk_min_u64(offset, size)) {
        (void)lsm_fault_set(&copy->faults, err, copy->directory, file, offset,
                            "chunk does not match the file size");
    } else {
        err = copy->decoded ? add_to_table(copy, data) : add_to_manifest(copy, size, data);
    }
    if (err == NK_CORRUPT) {
        copy->offset = 0;
        nk_buf_clear(&copy->manifest);
    }
    return err;
}
