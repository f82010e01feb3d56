#include "services/shardhost/engine/lsm/version_set.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/directory.h"

void lsm_version_set_init(struct lsm_version_set *versions, const struct lsm_io *io,
                          const char *directory)
{
    memset(versions, 0, sizeof *versions);
    versions->io = io;
    versions->directory = nk_strdup(directory);
    versions->faults = nk_alloc(sizeof *versions->faults);
    lsm_fault_init(versions->faults);
    lsm_manifest_init(&versions->manifest, io->fs, versions->directory, versions->faults);
    nk_mpsc_init(&versions->obsolete.tables);
}

void lsm_version_set_deinit(struct lsm_version_set *versions)
{
    lsm_version_release(&versions->current);
    /* Leave the files on disk. The next open deletes them as orphans. */
    lsm_obsolete_remove(&versions->obsolete, SIZE_MAX, false);
    lsm_fault_deinit(versions->faults);
    nk_free(versions->faults);
    nk_free(versions->directory);
}

static enum nk_err check_io(struct lsm_version_set *versions, enum nk_err err, const char *what)
{
    return lsm_fault_check(versions->faults, err, versions->directory, "", 0, what);
}

enum nk_err lsm_version_set_create(struct lsm_version_set *versions)
{
    if (versions->created) {
        return NK_OK;
    }
    enum nk_err err = check_io(versions,
                               lsm_directory_make_cached(versions->io->fs, versions->directory,
                                                         versions->io->durable_parent),
                               "cannot create directory");
    if (err == NK_OK) {
        err = lsm_manifest_rewrite(
            &versions->manifest, &versions->durable,
            atomic_load_explicit(&versions->number_next, memory_order_relaxed), versions->current);
    }
    versions->created = err == NK_OK;
    return err;
}

uint64_t lsm_new_table_number(struct lsm_version_set *versions)
{
    return atomic_fetch_add_explicit(&versions->number_next, 1, memory_order_relaxed);
}

enum nk_err lsm_sync_directory(struct lsm_version_set *versions)
{
    return check_io(versions, nk_fs_sync_dir(versions->io->fs, versions->directory),
                    "cannot sync directory");
}

/* ---- Installing ---- */

bool lsm_install_begin(struct lsm_version_set *versions)
{
    bool taken = false;
    return atomic_compare_exchange_strong_explicit(&versions->installing, &taken, true,
                                                   memory_order_acq_rel, memory_order_relaxed);
}

void lsm_install_cancel(struct lsm_version_set *versions)
{
    bool was_taken = atomic_exchange_explicit(&versions->installing, false, memory_order_acq_rel);
    NK_ASSERT(was_taken);
}

static void put_edit(struct nk_buf *out, const struct lsm_position *position,
                     const struct lsm_change *change, uint64_t number_next)
{
    if (position != NULL) {
        lsm_manifest_state_put_position(out, position);
    }
    /* Encode removals first, because a moved table must be removed from its old level before it is
     * added to the new one. */
    for (size_t i = 0; i < change->removed_count; i++) {
        const struct lsm_level_table *item = &change->removed[i];
        lsm_manifest_state_put_remove(out, item->level, lsm_table_meta(item->table)->number);
    }
    if (change->added_count > 0) {
        lsm_manifest_state_put_number_next(out, number_next);
    }
    for (size_t i = 0; i < change->added_count; i++) {
        const struct lsm_level_table *item = &change->added[i];
        lsm_manifest_state_put_add(out, item->level, lsm_table_meta(item->table));
    }
}

enum nk_err lsm_install(struct lsm_version_set *versions, const struct lsm_position *position,
                        const struct lsm_change *change, struct lsm_version **out_version)
{
    struct lsm_version *after = NULL;
    struct nk_buf edit = {0};
    uint64_t number_next = atomic_load_explicit(&versions->number_next, memory_order_relaxed);
    lsm_version_apply(versions->current, change, &after);
    NK_ASSERT(lsm_version_valid(after));
    put_edit(&edit, position, change, number_next);
    enum nk_err err =
        lsm_manifest_install(&versions->manifest, nk_buf_bytes(&edit),
                             position != NULL ? position : &versions->durable, number_next, after);
    nk_buf_deinit(&edit);
    if (err == NK_OK) {
        *out_version = after;
    } else {
        lsm_version_release(&after);
        lsm_install_cancel(versions);
    }
    return err;
}

enum nk_err lsm_install_replacement(struct lsm_version_set *versions,
                                    const struct lsm_position *position,
                                    const struct lsm_level_table *added, size_t added_count,
                                    struct lsm_version **out_version)
{
    size_t count = lsm_version_table_count(versions->current);
    struct lsm_level_table *removed = nk_alloc_zero(count, sizeof *removed);
    struct lsm_change change = {.removed = removed, .added = added, .added_count = added_count};
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < versions->current->levels[i].count; t++) {
            removed[change.removed_count++] =
                (struct lsm_level_table){i, versions->current->levels[i].tables[t]};
        }
    }
    NK_ASSERT(change.removed_count == count);
    enum nk_err err = lsm_install(versions, position, &change, out_version);
    nk_free(removed);
    return err;
}

void lsm_install_finish(struct lsm_version_set *versions, const struct lsm_position *position,
                        struct lsm_version **version)
{
    lsm_version_release(&versions->current);
    versions->current = *version;
    *version = NULL;
    if (position != NULL) {
        versions->durable = *position;
    }
    lsm_install_cancel(versions);
}
