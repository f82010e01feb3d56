/* Recovers a database by reconciling its directory with its manifest.
 *
 * A table that the manifest does not list is an orphan, left by an interrupted flush or compaction
 * or by a deletion that was not synced. If a listed table is missing, the database is corrupt. */

#include "services/shardhost/engine/lsm/version_set.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/directory.h"

struct inventory {
    /* The numbers of the table files, as a sorted array of uint64_t. */
    struct nk_buf numbers;
    bool has_manifest;
    bool has_manifest_new;
    bool has_dropped;
};

static enum nk_err read_directory(const struct lsm_version_set *versions,
                                  struct inventory *inventory);
static enum nk_err read_manifest(struct lsm_version_set *versions, struct inventory *inventory,
                                 struct lsm_manifest_state *state, bool *out_committed);
static enum nk_err recover_from_inventory(struct lsm_version_set *versions,
                                          struct inventory *inventory,
                                          struct lsm_manifest_state *state);
static enum nk_err build_version(struct lsm_version_set *versions,
                                 const struct lsm_manifest_state *state);
static void remove_orphans(const struct lsm_version_set *versions,
                           const struct inventory *inventory,
                           const struct lsm_manifest_state *state);

enum nk_err lsm_version_set_recover(struct lsm_version_set *versions)
{
    struct inventory inventory = {0};
    struct lsm_manifest_state state;
    lsm_manifest_state_init(&state);
    enum nk_err err = read_directory(versions, &inventory);
    if (err == NK_OK) {
        err = recover_from_inventory(versions, &inventory, &state);
    }
    if (err == NK_OK && !versions->io->read_only) {
        remove_orphans(versions, &inventory, &state);
    }
    lsm_manifest_state_deinit(&state);
    nk_buf_deinit(&inventory.numbers);
    return err;
}

void lsm_version_set_init_empty(struct lsm_version_set *versions)
{
    struct inventory empty = {0};
    struct lsm_manifest_state state;
    lsm_manifest_state_init(&state);
    enum nk_err err = recover_from_inventory(versions, &empty, &state);

    /* Recovery cannot fail, because there are no files to read. */
    NK_ASSERT(err == NK_OK);
    lsm_manifest_state_deinit(&state);
    nk_buf_deinit(&empty.numbers);
}

static size_t file_count(const struct inventory *inventory)
{
    return inventory->numbers.size / sizeof(uint64_t);
}

static uint64_t file_number(const struct inventory *inventory, size_t i)
{
    return ((const uint64_t *)(const void *)inventory->numbers.data)[i];
}

static enum nk_err recover_from_inventory(struct lsm_version_set *versions,
                                          struct inventory *inventory,
                                          struct lsm_manifest_state *state)
{
    bool committed = false;
    enum nk_err err = read_manifest(versions, inventory, state, &committed);
    if (err != NK_OK) {
        return err;
    }
    versions->durable = state->position;
    versions->created = inventory->has_manifest;
    /* Never reuse the number of an existing file, because a file that is deleted without syncing
     * the directory can reappear after a crash. */
    uint64_t number_next = state->number_next;
    if (file_count(inventory) > 0) {
        number_next =
            nk_max_u64(number_next, file_number(inventory, file_count(inventory) - 1) + 1);
    }
    atomic_init(&versions->number_next, number_next);
    err = build_version(versions, state);
    if (err != NK_OK || versions->io->read_only) {
        return err;
    }
    if (!committed) {
        err = lsm_manifest_sync(&versions->manifest);
    }
    if (err == NK_OK && inventory->has_manifest) {
        /* The process that renamed this manifest into place may have crashed before syncing the
         * directory. Until it is synced, a power loss could restore the previous manifest, which
         * would lose the records that the caller has since truncated from its log. */
        return lsm_sync_directory(versions);
    }
    return err;
}

static enum nk_err report_corruption(const struct lsm_version_set *versions, const char *file,
                                     const char *what)
{
    return lsm_fault_set(versions->faults, NK_CORRUPT, versions->directory, file, 0, what);
}

static void sort_files(struct inventory *inventory)
{
    if (file_count(inventory) > 0) {
        qsort(inventory->numbers.data, file_count(inventory), sizeof(uint64_t), nk_compare_u64);
    }
}

static bool has_file(const struct inventory *inventory, uint64_t number)
{
    return file_count(inventory) > 0 &&
           bsearch(&number, inventory->numbers.data, file_count(inventory), sizeof number,
                   nk_compare_u64) != NULL;
}

/* Ignores files whose numbers are too high to belong to this database. */
static void ignore_foreign_files(struct inventory *inventory, uint64_t number_next)
{
    while (file_count(inventory) > 0 &&
           !lsm_table_number_is_plausible(file_number(inventory, file_count(inventory) - 1),
                                          number_next)) {
        inventory->numbers.size -= sizeof(uint64_t);
    }
}

static enum nk_err read_manifest(struct lsm_version_set *versions, struct inventory *inventory,
                                 struct lsm_manifest_state *state, bool *out_committed)
{
    if (!inventory->has_manifest) {
        *out_committed = true;
        return file_count(inventory) == 0
                   ? NK_OK
                   : report_corruption(versions, LSM_MANIFEST_NAME,
                                       "tables exist but the manifest is missing");
    }
    enum nk_err err = lsm_manifest_load(&versions->manifest, state, out_committed);
    if (err != NK_OK) {
        return err;
    }
    ignore_foreign_files(inventory, state->number_next);
    for (size_t i = 0; i < state->table_count; i++) {
        if (!has_file(inventory, state->tables[i].meta.number)) {
            char name[LSM_FILE_NAME_BYTES_MAX];
            lsm_table_name(state->tables[i].meta.number, name);
            return report_corruption(versions, name, "table is missing");
        }
    }
    return NK_OK;
}

/* Compares tables in the order of a version, so that each can be appended to its level. The order
 * of overlapping tables does not matter, because such a version is invalid. */
static int by_level_order(const void *a, const void *b)
{
    const struct lsm_level_table *left = a;
    const struct lsm_level_table *right = b;
    if (left->level != right->level) {
        return left->level < right->level ? -1 : 1;
    }
    const struct lsm_table_meta *left_meta = lsm_table_meta(left->table);
    const struct lsm_table_meta *right_meta = lsm_table_meta(right->table);
    if (left->level == 0) {
        return (left_meta->index_max < right_meta->index_max) -
               (left_meta->index_max > right_meta->index_max);
    }
    return nk_bytes_compare(left_meta->smallest, right_meta->smallest);
}

static enum nk_err build_version(struct lsm_version_set *versions,
                                 const struct lsm_manifest_state *state)
{
    struct lsm_version *empty = NULL;
    struct lsm_level_table *added = nk_alloc_zero(state->table_count, sizeof *added);
    for (size_t i = 0; i < state->table_count; i++) {
        added[i].level = state->tables[i].level;
        lsm_table_new(versions->io, versions->directory, versions->faults, &state->tables[i].meta,
                      &added[i].table);
    }
    if (state->table_count > 0) {
        qsort(added, state->table_count, sizeof *added, by_level_order);
    }
    struct lsm_change change = {.added = added, .added_count = state->table_count};
    lsm_version_new(&empty);
    lsm_version_apply(empty, &change, &versions->current);
    for (size_t i = 0; i < state->table_count; i++) {
        lsm_table_release(&added[i].table);
    }
    nk_free(added);
    lsm_version_release(&empty);
    return lsm_version_valid(versions->current)
               ? NK_OK
               : report_corruption(versions, LSM_MANIFEST_NAME, "tables overlap within a level");
}

/* ---- Directory contents ---- */

static void collect_entry(void *visitor, const char *name)
{
    struct inventory *inventory = visitor;
    uint64_t number = 0;
    if (lsm_table_name_parse(name, &number)) {
        nk_buf_append(&inventory->numbers, nk_bytes_of(&number, sizeof number));
    } else if (strcmp(name, LSM_MANIFEST_NAME) == 0) {
        inventory->has_manifest = true;
    } else if (strcmp(name, LSM_MANIFEST_NEW_NAME) == 0) {
        inventory->has_manifest_new = true;
    } else if (strcmp(name, LSM_DROPPED_NAME) == 0) {
        inventory->has_dropped = true;
    }
}

static enum nk_err read_directory(const struct lsm_version_set *versions,
                                  struct inventory *inventory)
{
    const struct nk_fs *fs = versions->io->fs;
    enum nk_err err = nk_fs_list(fs, versions->directory, collect_entry, inventory);
    sort_files(inventory);
    if (err == NK_OK && inventory->has_dropped) {
        if (inventory->has_manifest) {
            return report_corruption(versions, LSM_MANIFEST_NAME,
                                     "manifest exists in a dropped database");
        }
        nk_buf_clear(&inventory->numbers);
        inventory->has_manifest_new = false;
        err = versions->io->read_only ? NK_OK : lsm_directory_remove(fs, versions->directory);
        return lsm_fault_check(versions->faults, err, versions->directory, "", 0,
                               "cannot remove dropped database");
    }
    if (err == NK_OK || err == NK_NOT_FOUND) {
        return NK_OK;
    }
    return lsm_fault_check(versions->faults, err, versions->directory, "", 0,
                           "cannot list directory");
}

static void remove_file(const struct lsm_version_set *versions, const char *name)
{
    char path[NK_PATH_BYTES_MAX];
    lsm_path(versions->directory, name, path);
    /* A failure is harmless, because the number is never reused and the next open retries. */
    (void)nk_fs_remove(versions->io->fs, path);
}

/* Deletes the files that the manifest does not list. */
static void remove_orphans(const struct lsm_version_set *versions,
                           const struct inventory *inventory,
                           const struct lsm_manifest_state *state)
{
    if (inventory->has_manifest_new) {
        remove_file(versions, LSM_MANIFEST_NEW_NAME);
    }
    for (size_t i = 0; i < file_count(inventory); i++) {
        if (!lsm_manifest_state_has(state, file_number(inventory, i))) {
            char name[LSM_FILE_NAME_BYTES_MAX];
            lsm_table_name(file_number(inventory, i), name);
            remove_file(versions, name);
        }
    }
}
