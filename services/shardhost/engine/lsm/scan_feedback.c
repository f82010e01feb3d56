/* Uses the reports of scans to make later scans of the same range cheaper. Runs on the event loop
 * thread.
 *
 * A range without live records is cached (empty_ranges.h), which requires no I/O and takes effect
 * immediately. Dead records between live ones must be removed by a flush and a compaction. These
 * are requested once scans have spent about as much time on dead records as the compaction will
 * take according to a rough estimate. LevelDB applies the same rule to its seek-triggered
 * compactions. */

#include "services/shardhost/engine/lsm/db.h"

#include "common/base/warm.h"

/* The cost of a compaction, expressed as a number of skipped records. The fixed part accounts for
 * creating and syncing files, and each SKIP_COST_BYTES of input add one record. */
#define COMPACTION_COST_MIN ((uint64_t)8192)
#define SKIP_COST_BYTES     ((uint64_t)128)

/* The number of memtable keys that are checked for writes that followed a scan's snapshot. */
#define CHECKED_KEYS_MAX    ((size_t)64)

/* ---- Empty ranges ---- */

bool lsm_narrow_range(const struct lsm_db *db, struct nk_key_range *range)
{
    return lsm_empty_ranges_narrow(&db->empty_ranges, range);
}

void lsm_warm_ranges(const struct lsm_db *db, unsigned depth)
{
    if (depth == 0) {
        nk_warm(&db->position.applied, sizeof db->position.applied);
        nk_warm(&db->empty_ranges, sizeof db->empty_ranges);
    } else if (depth == 1) {
        nk_warm(db->empty_ranges.packed.data, db->empty_ranges.packed.size);
    }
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

/* ---- Compactions ---- */

static struct nk_key_range range_of(const struct lsm_skipped *skipped)
{
    return (struct nk_key_range){nk_buf_bytes(&skipped->start), nk_buf_bytes(&skipped->end)};
}

static void add_skipped(struct lsm_skipped *skipped, struct nk_key_range range, uint64_t count)
{
    if (skipped->count == 0 || nk_bytes_compare(range.start, nk_buf_bytes(&skipped->start)) < 0) {
        nk_buf_clear(&skipped->start);
        nk_buf_append(&skipped->start, range.start);
    }
    if (skipped->count == 0 || nk_bytes_compare(range.end, nk_buf_bytes(&skipped->end)) > 0) {
        nk_buf_clear(&skipped->end);
        nk_buf_append(&skipped->end, range.end);
    }
    skipped->count += count;
}

/* Estimates the cost of compacting `range`. The input consists of the memtables, level 0, and the
 * deeper tables that overlap the range. */
static uint64_t compaction_cost(const struct lsm_db *db, struct nk_key_range range)
{
    uint64_t bytes = db->memtable_bytes;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &db->versions.current->levels[i];
        size_t first = 0;
        size_t count = i == 0
                           ? level->count
                           : lsm_table_find_overlapping(level->tables, level->count, range, &first);
        for (size_t t = first; t < first + count; t++) {
            bytes += lsm_table_meta(level->tables[t])->size_bytes;
        }
    }
    return COMPACTION_COST_MIN + bytes / SKIP_COST_BYTES;
}

void lsm_db_compact_skipped_range(struct lsm_db *db)
{
    struct lsm_skipped *skipped = &db->skipped;
    if (skipped->flush_index == 0 || db->versions.durable.applied.index < skipped->flush_index) {
        return;
    }
    skipped->flush_index = 0;
    skipped->count = 0;

    /* A manual compaction that was requested during the flush includes the range. */
    if (!lsm_compaction_pending(db)) {
        nk_counter_add(&db->engine->stats.scan_compactions, 1);
        lsm_db_request_compaction(db, range_of(skipped));
    }
}

void lsm_report_skipped_records(const struct lsm_snapshot *snapshot, struct nk_key_range range,
                                uint64_t count)
{
    /* Ignore records that a compaction may have removed already or is about to remove. */
    struct lsm_db *db = snapshot->db;
    struct lsm_skipped *skipped = &db->skipped;
    if (snapshot->superversion != db->superversion || skipped->flush_index != 0 ||
        lsm_compaction_pending(db)) {
        return;
    }
    add_skipped(skipped, range, count);

    /* While disk space is low, it is reserved for the compactions that reclaim the most. */
    if (skipped->count < COMPACTION_COST_MIN || db->paused || db->ingest != NULL ||
        db->engine->space_short || skipped->count < compaction_cost(db, range_of(skipped))) {
        return;
    }

    /* The flush also persists the log time, without which expired records cannot be dropped. */
    skipped->flush_index = db->position.applied.index;
    lsm_request_flush(db);
    lsm_db_compact_skipped_range(db);
}

void lsm_db_reset_scan_feedback(struct lsm_db *db)
{
    lsm_empty_ranges_clear(&db->empty_ranges);
    db->skipped.count = 0;
    db->skipped.flush_index = 0;
}
