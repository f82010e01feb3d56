/* Uses the reports of scans to make later scans of the same range cheaper. Runs on the event loop
 * thread.
 *
 * A range that has only dead records is cached (empty_ranges.h), which requires no I/O and takes
 * effect immediately. Dead records between live ones must be removed by flushes and compactions.
 * Scans charge these records to the memtable or table that holds them, which is flushed or
 * compacted once the scans have spent about as much time on it as that step will take. LevelDB
 * applies the same rule to its seek-triggered compactions. */

#include "services/shardhost/engine/lsm/db.h"

/* The cost of a compaction, expressed as a number of skipped records. The fixed part accounts for
 * creating and syncing files, and each SKIP_COST_BYTES of input add one record. */
#define COMPACTION_COST_MIN ((uint64_t)8192)
#define SKIP_COST_BYTES     ((uint64_t)128)

/* The number of memtable keys that are checked for writes that followed a scan's snapshot. */
#define CHECKED_KEYS_MAX    ((size_t)64)

/* ---- Empty ranges ---- */

bool lsm_narrow_range(struct lsm_db *db, struct nk_key_range *range)
{
    return lsm_empty_ranges_narrow(&db->empty_ranges, range);
}

/* Returns the end of the first part of `range` in which no write since the snapshot has added a
 * record. All such writes must be in the active memtable. */
static struct nk_bytes unchanged_end(const struct lsm_snapshot *snapshot, struct nk_key_range range)
{
    struct lsm_memtable_cursor cursor;
    lsm_memtable_cursor_open(&cursor, snapshot->db->active, range.start, UINT64_MAX);
    for (size_t checked = 0; cursor.node != NULL; checked++) {
        struct nk_bytes key = lsm_memtable_cursor_key(&cursor);
        if (nk_bytes_compare(key, range.end) >= 0) {
            break;
        }
        struct lsm_entry entry = lsm_memtable_cursor_entry(&cursor);
        if (checked == CHECKED_KEYS_MAX ||
            (entry.sequence.index > snapshot->index_max && !entry.tombstone)) {
            return key;
        }
        lsm_memtable_cursor_next(&cursor);
    }
    return range.end;
}

void lsm_report_empty_range(const struct lsm_snapshot *snapshot, struct nk_key_range range)
{
    /* An ingestion or a write to an earlier memtable may have added a record to the range. */
    struct lsm_db *db = snapshot->db;
    if (snapshot->superversion != db->superversion) {
        return;
    }
    if (db->index_written > snapshot->index_max) {
        range.end = unchanged_end(snapshot, range);
    }
    lsm_empty_ranges_add(&db->empty_ranges, range);
}

void lsm_forget_empty_ranges(struct lsm_db *db)
{
    lsm_empty_ranges_clear(&db->empty_ranges);
}

/* ---- Compactions ---- */

static uint64_t cost_of(uint64_t input_bytes)
{
    return COMPACTION_COST_MIN + input_bytes / SKIP_COST_BYTES;
}

static uint64_t bytes_of(struct lsm_table *const *tables, size_t count)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < count; i++) {
        bytes += lsm_table_meta(tables[i])->size_bytes;
    }
    return bytes;
}

/* Estimates the cost of flushing the memtables and then merging a table with the next level that is
 * not empty. A table of level 0 is merged together with the other tables of that level. */
static uint64_t compaction_cost(const struct lsm_db *db, size_t level, struct lsm_table *table)
{
    const struct lsm_level *levels = db->versions.current->levels;
    const struct lsm_table_meta *meta = lsm_table_meta(table);
    uint64_t bytes = db->memtable_bytes +
                     (level == 0 ? bytes_of(levels[0].tables, levels[0].count) : meta->size_bytes);
    size_t below = level + 1;
    while (below < LSM_LEVEL_COUNT && levels[below].count == 0) {
        below++;
    }
    if (below < LSM_LEVEL_COUNT) {
        struct nk_key_range range = {0};
        if (level > 0) {
            range = (struct nk_key_range){meta->smallest, meta->largest};
        }
        size_t first = 0;
        size_t count =
            lsm_table_find_overlapping(levels[below].tables, levels[below].count, range, &first);
        bytes += bytes_of(levels[below].tables + first, count);
    }
    return cost_of(bytes);
}

static bool level_has_table(const struct lsm_db *db, size_t number, const struct lsm_table *table)
{
    const struct lsm_level *level = &db->versions.current->levels[number];
    size_t at = 0;
    if (number > 0 && level->count > 0) {
        at = lsm_table_find(level->tables, level->count, lsm_table_meta(table)->smallest);
    }
    while (number == 0 && at < level->count && level->tables[at] != table) {
        at++;
    }
    return at < level->count && level->tables[at] == table;
}

/* Returns whether a table is still current, and its charges have reached the cost of compacting
 * it. */
static bool table_is_due(const struct lsm_db *db, struct lsm_table *table)
{
    uint64_t charged = atomic_load_explicit(lsm_table_skipped_count(table), memory_order_relaxed);
    for (size_t i = 0; i < LSM_LEVEL_COUNT && charged >= COMPACTION_COST_MIN; i++) {
        if (level_has_table(db, i, table)) {
            return charged >= compaction_cost(db, i, table);
        }
    }
    return false;
}

void lsm_db_compact_skipped_table(struct lsm_db *db)
{
    struct lsm_skipped *skipped = &db->skipped;
    if (skipped->flush_index == 0 || db->versions.durable.applied.index < skipped->flush_index) {
        return;
    }
    skipped->flush_index = 0;

    /* A manual compaction that was requested during the flush includes the table. */
    if (!lsm_compaction_pending(db)) {
        nk_counter_add(&db->engine->stats.scan_compactions, 1);
        lsm_db_request_compaction(db, skipped->table_number);
    }
}

void lsm_report_skipped_records(const struct lsm_snapshot *snapshot)
{
    /* While disk space is low, it is reserved for the compactions that reclaim the most. */
    struct lsm_db *db = snapshot->db;
    if (!snapshot->has_charged || db->skipped.flush_index != 0 || lsm_compaction_pending(db) ||
        db->paused || db->ingest != NULL || lsm_engine_space_is_short(db->engine)) {
        return;
    }
    struct lsm_table *table = snapshot->charged_table;
    if (table != NULL && table_is_due(db, table)) {
        atomic_store_explicit(lsm_table_skipped_count(table), 0, memory_order_relaxed);

        /* The flush persists the log time, without which expired records cannot be dropped. */
        db->skipped = (struct lsm_skipped){.table_number = lsm_table_meta(table)->number,
                                           .flush_index = db->position.applied.index};
        lsm_request_flush(db);
        lsm_db_compact_skipped_table(db);
    } else if (atomic_load_explicit(lsm_memtable_skipped_count(db->active), memory_order_relaxed) >=
               cost_of(lsm_memtable_bytes(db->active))) {
        lsm_request_flush(db);
    }
}

void lsm_db_reset_scan_feedback(struct lsm_db *db)
{
    lsm_forget_empty_ranges(db);
    db->skipped.flush_index = 0;
}
