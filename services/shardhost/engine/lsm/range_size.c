/* Estimates the size of a key range from the indexes of the tables. */

#include "services/shardhost/engine/lsm/snapshot.h"
#include "services/shardhost/engine/lsm/table_reader.h"

/* The approximate size of a record's header and of its filter bits in a table. */
#define RECORD_OVERHEAD_BYTES 12

/* Estimates the part of a table that belongs to the keys before `key`. The filters and the index
 * follow the data blocks, and are divided among them in proportion to their size. */
static enum nk_err find_bytes_before(struct lsm_table *table, struct nk_bytes key,
                                     uint64_t *out_bytes)
{
    const struct lsm_table_meta *meta = lsm_table_meta(table);
    bool precedes_table = nk_bytes_compare(key, meta->smallest) <= 0;
    if (precedes_table || nk_bytes_compare(key, meta->largest) > 0) {
        *out_bytes = precedes_table ? 0 : meta->size_bytes;
        return NK_OK;
    }

    /* A cursor with a scope does not read large values. */
    struct lsm_table_cursor cursor;
    lsm_table_cursor_init(&cursor, table);
    const struct lsm_scope scope = {.reach = LSM_DISK};
    cursor.scope = &scope;
    enum nk_err err = lsm_table_cursor_seek(&cursor, key);
    uint64_t offset = cursor.block_offset;
    lsm_table_cursor_deinit(&cursor);
    if (err == NK_NOT_FOUND) {
        return lsm_table_fault(table, NK_CORRUPT, offset, "table ends before its largest key");
    }
    const struct lsm_footer *footer = NULL;
    err = err == NK_OK ? lsm_table_footer(table, LSM_DISK, &footer) : err;
    if (err == NK_OK) {
        uint64_t data_bytes =
            footer->filters_offset > 0 ? footer->filters_offset : footer->index.offset;
        *out_bytes = (uint64_t)((double)meta->size_bytes * (double)offset /
                                (double)nk_max_u64(data_bytes, offset + 1));
    }
    return err;
}

static enum nk_err add_level_bytes(const struct lsm_level *level, bool is_sorted,
                                   struct nk_key_range range, uint64_t *bytes)
{
    size_t first = 0;
    size_t count = is_sorted
                       ? lsm_table_find_overlapping(level->tables, level->count, range, &first)
                       : level->count;
    for (size_t i = first; i < first + count; i++) {
        uint64_t start_bytes = 0;
        uint64_t end_bytes = 0;
        enum nk_err err = find_bytes_before(level->tables[i], range.start, &start_bytes);
        err = err == NK_OK ? find_bytes_before(level->tables[i], range.end, &end_bytes) : err;
        if (err != NK_OK) {
            return err;
        }
        *bytes += nk_subtract_or_zero(end_bytes, start_bytes);
    }
    return NK_OK;
}

static uint64_t memtable_range_bytes(const struct lsm_memtable *memtable, uint64_t index_max,
                                     struct nk_key_range range)
{
    uint64_t bytes = 0;
    struct lsm_memtable_cursor cursor;
    for (lsm_memtable_cursor_open(&cursor, memtable, range.start, index_max);
         cursor.node != NULL && nk_key_range_ends_after(range, lsm_memtable_cursor_key(&cursor));
         lsm_memtable_cursor_next(&cursor)) {
        bytes += lsm_memtable_cursor_key(&cursor).size + lsm_memtable_cursor_value(&cursor).size +
                 RECORD_OVERHEAD_BYTES;
    }
    return bytes;
}

enum nk_err lsm_snapshot_range_bytes(const struct lsm_snapshot *snapshot, struct nk_key_range range,
                                     uint64_t *out_bytes)
{
    const struct lsm_superversion *superversion = snapshot->superversion;
    uint64_t bytes = 0;
    for (size_t i = 0; i < superversion->memtable_count; i++) {
        bytes += memtable_range_bytes(superversion->memtables[i], snapshot->index_max, range);
    }
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        enum nk_err err = add_level_bytes(&superversion->version->levels[i], i > 0, range, &bytes);
        if (err != NK_OK) {
            return err;
        }
    }
    *out_bytes = bytes;
    return NK_OK;
}
