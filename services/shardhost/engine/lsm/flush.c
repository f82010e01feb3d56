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
static enum nk_err install_flush(struct lsm_flush *flush, struct lsm_version_set *versions);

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
    bool complete = flush->memtable == NULL || flush->table != NULL;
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
    enum nk_err err =
        flush->clears ? lsm_install_replacement(versions, &flush->position, NULL, 0, &flush->result)
                      : lsm_install(versions, &flush->position, &change, &flush->result);
    if (err == NK_OK) {
        lsm_table_release(&flush->table);
    }
    return err;
}

/* ---- Writing the table ---- */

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
    return NK_OK;
}

static enum nk_err write_table(struct lsm_flush *flush, struct lsm_version_set *versions,
                               const struct lsm_options *options, size_t budget_bytes)
{
    enum nk_err err = NK_OK;
    if (flush->builder == NULL) {
        err = lsm_table_builder_open(versions->io, versions->directory, versions->faults,
                                     lsm_new_table_number(versions), options, &flush->builder);
        lsm_memtable_cursor_open(&flush->cursor, flush->memtable, nk_bytes_of("", 0), UINT64_MAX);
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

void lsm_flush_deinit(struct lsm_flush *flush)
{
    lsm_table_builder_close(&flush->builder);
    lsm_table_release(&flush->table);
    lsm_version_release(&flush->result);
}
