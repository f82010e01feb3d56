/* A flush writes the directory and an empty manifest (on the first flush only), the contents of the
 * table, its directory entry, and finally the manifest edit. Each is synced before the next is
 * written, so a crash can leave an orphan file but never a manifest that refers to an incomplete
 * table.
 *
 * If the install fails, the table is retained for the next attempt. Writing it again would use more
 * space on a disk that may be full, and deleting it is unsafe because the manifest on disk may
 * already refer to it. */

#include "services/shardhost/engine/lsm/flush.h"

#include "common/base/assert.h"

static enum nk_err write_table(struct lsm_flush *flush, struct lsm_version_set *versions,
                               const struct lsm_options *options, size_t budget_bytes);
static enum nk_err write_overwritten(struct lsm_flush *flush, struct lsm_version_set *versions,
                                     const struct lsm_options *options, size_t budget_bytes);
static enum nk_err install_flush(struct lsm_flush *flush, struct lsm_version_set *versions);

void lsm_flush_prepare(struct lsm_flush *flush, struct lsm_memtable *memtable,
                       const struct lsm_position *position, bool clears)
{
    if (memtable != NULL && flush->memtable == NULL) {
        const struct lsm_retention *retention = lsm_memtable_retention(memtable);
        flush->retained_index_min = retention->index_min;
        flush->retained_index_max = retention->index_max;
        flush->overwritten_state =
            retention->snapshot_count > 0 ? LSM_OVERWRITTEN_PENDING : LSM_OVERWRITTEN_COMPLETE;
    }
    flush->memtable = memtable;
    flush->position = *position;
    flush->clears = clears;
}

enum nk_err lsm_flush_step(struct lsm_flush *flush, struct lsm_version_set *versions,
                           const struct lsm_options *options, size_t budget_bytes, bool *out_done)
{
    enum nk_err err = NK_OK;
    *out_done = false;
    if (!versions->created) {
        bool acquired = lsm_install_begin(versions);

        /* No other job can hold the token, because the database has no tables yet. */
        NK_ASSERT(acquired);
        err = lsm_version_set_create(versions);
        lsm_install_cancel(versions);
    }
    if (err == NK_OK && flush->memtable != NULL && flush->table == NULL) {
        err = write_table(flush, versions, options, budget_bytes);
    }
    if (err == NK_OK && flush->table != NULL &&
        flush->overwritten_state == LSM_OVERWRITTEN_PENDING) {
        err = write_overwritten(flush, versions, options, budget_bytes);
    }
    bool complete = flush->memtable == NULL ||
                    (flush->table != NULL && flush->overwritten_state != LSM_OVERWRITTEN_PENDING);
    if (err == NK_OK && complete && lsm_install_begin(versions)) {
        err = install_flush(flush, versions);
        *out_done = err == NK_OK;
    }
    return err;
}

static enum nk_err install_flush(struct lsm_flush *flush, struct lsm_version_set *versions)
{
    struct lsm_level_table added = {.level = 0, .table = flush->table};
    struct lsm_change change = {.added = &added, .added_count = flush->table != NULL};
    return flush->clears
               ? lsm_install_replacement(versions, &flush->position, NULL, 0, &flush->result)
               : lsm_install(versions, &flush->position, &change, &flush->result);
}

void lsm_flush_rewind(struct lsm_flush *flush)
{
    lsm_table_builder_abandon(&flush->builder);
    if (flush->memtable != NULL) {
        lsm_memtable_cursor_open(&flush->cursor, flush->memtable, nk_bytes_of("", 0), UINT64_MAX);
    }
}

/* ---- Writing the table ---- */

static enum nk_err open_builder(struct lsm_flush *flush, struct lsm_version_set *versions,
                                const struct lsm_options *options)
{
    return lsm_table_builder_open(versions->io, versions->directory, versions->faults,
                                  lsm_new_table_number(versions), options, &flush->builder);
}

static enum nk_err write_records(struct lsm_flush *flush, size_t budget_bytes)
{
    struct lsm_memtable_cursor *cursor = &flush->cursor;
    size_t written = 0;
    lsm_table_builder_set_time(flush->builder, flush->position.time_ms);
    const struct lsm_memtable_totals *totals = lsm_memtable_totals(flush->memtable);
    lsm_table_builder_set_shadowed(flush->builder, totals->shadowed_bytes, totals->tombstone_count);
    while (cursor->node != NULL && written < budget_bytes) {
        struct nk_bytes key = lsm_memtable_cursor_key(cursor);
        struct nk_bytes value = lsm_memtable_cursor_value(cursor);
        struct lsm_entry entry = lsm_memtable_cursor_entry(cursor);
        enum nk_err err = lsm_table_builder_add(flush->builder, key, &entry, value);
        if (err != NK_OK) {
            return err;
        }
        written += key.size + value.size + LSM_ENTRY_BYTES_MAX;
        lsm_memtable_cursor_next(cursor);
    }
    flush->written_bytes += written;
    return NK_OK;
}

static enum nk_err finish_table(struct lsm_flush *flush, struct lsm_version_set *versions)
{
    struct lsm_table *table = NULL;
    enum nk_err err = lsm_table_builder_finish(&flush->builder, &table);
    if (err == NK_OK) {
        err = lsm_sync_directory(versions);
    }
    if (err != NK_OK) {
        /* Leave the file as an orphan, because retrying a failed sync would not prove that it is
         * durable. */
        lsm_table_release(&table);
        return err;
    }
    nk_counter_add(&versions->io->stats->flushes, 1);
    nk_counter_add(&versions->io->stats->flushed_bytes, lsm_table_meta(table)->size_bytes);
    flush->table = table;
    lsm_flush_rewind(flush);
    return NK_OK;
}

static enum nk_err write_table(struct lsm_flush *flush, struct lsm_version_set *versions,
                               const struct lsm_options *options, size_t budget_bytes)
{
    enum nk_err err = NK_OK;
    if (flush->builder == NULL) {
        lsm_flush_rewind(flush);
        err = open_builder(flush, versions, options);
    }
    if (err == NK_OK) {
        err = write_records(flush, budget_bytes);
    }
    if (err == NK_OK && flush->cursor.node == NULL) {
        err = finish_table(flush, versions);
    }
    if (err != NK_OK) {
        lsm_table_builder_abandon(&flush->builder);
        flush->written_bytes = 0;
    }
    return err;
}

/* ---- Writing the overwritten records ---- */

/* Adds the cursor's record to the table, which is created for its first record. */
static enum nk_err add_overwritten(struct lsm_flush *flush, struct lsm_version_set *versions,
                                   const struct lsm_options *options)
{
    if (flush->builder == NULL) {
        enum nk_err err = open_builder(flush, versions, options);
        if (err != NK_OK) {
            return err;
        }
        lsm_table_builder_repeat_keys(flush->builder);
    }
    struct lsm_entry entry = lsm_memtable_cursor_entry(&flush->cursor);
    return lsm_table_builder_add(flush->builder, lsm_memtable_cursor_key(&flush->cursor), &entry,
                                 lsm_memtable_cursor_value(&flush->cursor));
}

/* Advances the cursor to the next record. Returns whether that record has been overwritten, and was
 * the newest version of its key at an index that a retained snapshot may have. */
static bool next_is_overwritten(struct lsm_flush *flush)
{
    struct lsm_memtable_cursor *cursor = &flush->cursor;
    struct nk_bytes key = lsm_memtable_cursor_key(cursor);
    uint64_t newer_index = lsm_memtable_cursor_entry(cursor).sequence.index;
    lsm_memtable_cursor_next_version(cursor);
    if (cursor->node == NULL || !nk_bytes_equal(lsm_memtable_cursor_key(cursor), key)) {
        return false;
    }
    uint64_t index = lsm_memtable_cursor_entry(cursor).sequence.index;
    return index < newer_index && index <= flush->retained_index_max &&
           newer_index > flush->retained_index_min;
}

static enum nk_err write_overwritten(struct lsm_flush *flush, struct lsm_version_set *versions,
                                     const struct lsm_options *options, size_t budget_bytes)
{
    struct lsm_memtable_cursor *cursor = &flush->cursor;
    enum nk_err err = NK_OK;
    for (size_t bytes = 0; err == NK_OK && cursor->node != NULL && bytes < budget_bytes;) {
        bytes += lsm_memtable_cursor_key(cursor).size + LSM_ENTRY_BYTES_MAX;
        if (next_is_overwritten(flush)) {
            bytes += lsm_memtable_cursor_value(cursor).size;
            err = add_overwritten(flush, versions, options);
        }
    }
    if (err == NK_OK && cursor->node == NULL && flush->builder != NULL) {
        err = lsm_table_builder_finish(&flush->builder, &flush->overwritten);
    }
    if (err != NK_OK) {
        lsm_flush_rewind(flush);
    } else if (cursor->node == NULL) {
        flush->overwritten_state = LSM_OVERWRITTEN_COMPLETE;
    }

    /* Writes must not wait for space that only snapshots need. */
    if (err == NK_NO_SPACE) {
        flush->overwritten_state = LSM_OVERWRITTEN_ABANDONED;
        return NK_OK;
    }
    return err;
}

/* ---- Ending ---- */

void lsm_flush_end(struct lsm_flush *flush, struct lsm_version_set *versions, bool installed)
{
    if (flush->overwritten != NULL) {
        lsm_table_discard(flush->overwritten, &versions->obsolete);
    }
    if (flush->table != NULL && !installed) {
        lsm_table_discard(flush->table, &versions->obsolete);
    } else if (flush->table != NULL && flush->overwritten_state == LSM_OVERWRITTEN_COMPLETE &&
               lsm_memtable_retention(flush->memtable)->snapshot_count > 0) {
        struct lsm_retention *retention = lsm_memtable_retention(flush->memtable);
        retention->newest = lsm_table_ref(flush->table);
        if (flush->overwritten != NULL) {
            retention->overwritten = lsm_table_ref(flush->overwritten);
        }
    }
    lsm_table_release(&flush->table);
    lsm_table_release(&flush->overwritten);
    flush->memtable = NULL;
    flush->written_bytes = 0;
}

void lsm_flush_deinit(struct lsm_flush *flush)
{
    lsm_table_builder_close(&flush->builder);
    lsm_table_release(&flush->table);
    lsm_table_release(&flush->overwritten);
    lsm_version_release(&flush->result);
}
