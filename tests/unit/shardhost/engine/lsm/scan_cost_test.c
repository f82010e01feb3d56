/* Tests which blocks an iterator reads, and how the engine reacts to the reports of scans. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/engine/lsm/db.h"
#include "tests/unit/shardhost/engine/lsm/checkpoint_copy.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

static struct rig rig;
static struct lsm_stats *stats;
static uint64_t last_index;

/* The block cache is disabled, so every access to a block is counted as a read. */
static void setup(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 4 * NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.block_cache_bytes = 0;
    options.compression = LSM_COMPRESSION_NONE;
    options.table_bytes = 64 * NK_KIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    stats = lsm_engine_stats(rig.engine);
}

static void teardown(void)
{
    rig_deinit(&rig);
}

TestSuite(lsm_scan_cost, .timeout = 60, .init = setup, .fini = teardown);

/* A seek in a table reads the top-level index and one index block. */
#define INDEX_BLOCKS 2

static void put_keys(const char *prefix, unsigned count, size_t value_size)
{
    static char value[10001];
    memset(value, 'v', value_size);
    value[value_size] = '\0';
    for (unsigned i = 0; i < count; i++) {
        char key[32];
        (void)snprintf(key, sizeof key, "%s%04u", prefix, i);
        rig_put(&rig, ++last_index, key, value);
    }
}

static struct nk_key_range range_of(const char *start, const char *end)
{
    return (struct nk_key_range){nk_bytes_of_string(start), nk_bytes_of_string(end)};
}

/* Iterates over a range, checks the number of records, and returns the number of blocks read. */
static uint64_t count_blocks(struct nk_key_range range, bool forward, bool with_values,
                             size_t expected_count)
{
    uint64_t before = nk_counter_get(&stats->read_blocks);
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, range.start, range.end, &iter);
    if (!forward) {
        lsm_iter_seek_end(iter);
    }
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_entry entry;
    size_t count = 0;
    enum nk_err err;
    while ((err = (forward ? lsm_iter_next : lsm_iter_prev)(
                iter, &key, &entry, with_values ? &value : NULL)) == NK_OK) {
        count++;
    }
    cr_expect_eq(err, NK_NOT_FOUND);
    cr_expect_eq(count, expected_count);
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    return nk_counter_get(&stats->read_blocks) - before;
}

/* ---- Iterators ---- */

Test(lsm_scan_cost, tables_outside_the_bounds_are_not_read)
{
    put_keys("m/", 100, 100);
    rig_flush(&rig);
    for (int forward = 0; forward <= 1; forward++) {
        cr_expect_eq(count_blocks(range_of("a", "m/0000"), forward, true, 0), 0);
        cr_expect_eq(count_blocks(range_of("n", "z"), forward, true, 0), 0);
    }
}

Test(lsm_scan_cost, blocks_outside_the_bounds_are_not_read)
{
    /* Each block holds two records. */
    put_keys("k/", 10, 3000);
    rig_flush(&rig);
    cr_expect_eq(count_blocks(range_of("k/0002", "k/0004"), false, true, 2), INDEX_BLOCKS + 2);

    /* The index key that separates two prefixes is short. */
    put_keys("p/", 2, 3000);
    put_keys("z/", 2, 3000);
    rig_flush(&rig);
    cr_expect_eq(count_blocks(range_of("p/", "p0"), true, true, 2), INDEX_BLOCKS + 1);
}

Test(lsm_scan_cost, large_values_beside_the_range_are_not_read)
{
    put_keys("a/", 3, 10000);
    put_keys("b/", 3, 10);
    put_keys("c/", 3, 10000);
    rig_flush(&rig);
    for (int forward = 0; forward <= 1; forward++) {
        cr_expect_eq(count_blocks(range_of("b/", "b0"), forward, true, 3), INDEX_BLOCKS + 1);
        cr_expect_eq(count_blocks(range_of("c/0000/", "c/00000"), forward, true, 0), INDEX_BLOCKS);
    }
}

Test(lsm_scan_cost, large_values_are_read_only_on_request)
{
    put_keys("k/", 5, 10000);
    rig_flush(&rig);
    for (int forward = 0; forward <= 1; forward++) {
        cr_expect_eq(count_blocks(range_of("k/", "k0"), forward, false, 5), INDEX_BLOCKS);
        cr_expect_eq(count_blocks(range_of("k/", "k0"), forward, true, 5), INDEX_BLOCKS + 5);
    }

    /* Overwritten values are not read either. */
    put_keys("k/", 5, 10);
    cr_expect_eq(count_blocks(range_of("k/", "k0"), true, true, 5), INDEX_BLOCKS);
}

/* ---- Reports ---- */

static bool is_known_empty(struct nk_key_range range)
{
    return !lsm_narrow_range(rig.db, &range);
}

static void report_empty(struct nk_key_range range)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    lsm_report_empty_range(snapshot, range);
    lsm_snapshot_release(&snapshot);
}

Test(lsm_scan_cost, a_write_during_the_scan_invalidates_its_report)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    put_keys("k/", 1, 10);
    lsm_report_empty_range(snapshot, range_of("k/", "k0"));
    lsm_snapshot_release(&snapshot);
    cr_expect_not(is_known_empty(range_of("k/", "k0")));
}

Test(lsm_scan_cost, a_write_during_the_scan_leaves_the_keys_before_it_empty)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    put_keys("a/", 1, 10);
    put_keys("k/5", 1, 10);
    rig_delete(&rig, ++last_index, "k/2");
    lsm_report_empty_range(snapshot, range_of("c/", "c0"));
    lsm_report_empty_range(snapshot, range_of("k/", "k0"));
    lsm_snapshot_release(&snapshot);
    cr_expect(is_known_empty(range_of("c/", "c0")));
    cr_expect(is_known_empty(range_of("k/", "k/50000")));
    cr_expect_not(is_known_empty(range_of("k/50000", "k/50001")));
}

Test(lsm_scan_cost, a_write_behind_many_tombstones_is_not_reported_as_empty)
{
    for (unsigned i = 0; i < 1000; i++) {
        char key[32];
        (void)snprintf(key, sizeof key, "k/%04u", i);
        rig_delete(&rig, ++last_index, key);
    }
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    put_keys("k/5", 1, 10);
    lsm_report_empty_range(snapshot, range_of("k/", "k0"));
    lsm_snapshot_release(&snapshot);
    cr_expect(is_known_empty(range_of("k/", "k/0050")));
    cr_expect_not(is_known_empty(range_of("k/50000", "k/50001")));
}

Test(lsm_scan_cost, an_ingestion_invalidates_empty_ranges)
{
    put_keys("k/", 1, 10);
    rig_flush(&rig);
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    cr_assert_eq(checkpoint_copy(rig.engine, checkpoint, "lsm/copy"), NK_OK);
    lsm_checkpoint_end(&checkpoint);
    rig_delete(&rig, ++last_index, "k/0000");
    report_empty(range_of("k/", "k0"));
    cr_expect(is_known_empty(range_of("k/", "k0")));

    struct lsm_snapshot *earlier = lsm_snapshot_acquire(rig.db);
    lsm_ingest(rig.db, "lsm/copy");
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    lsm_report_empty_range(earlier, range_of("k/", "k0"));
    lsm_snapshot_release(&earlier);
    cr_expect_not(is_known_empty(range_of("k/", "k0")));
}

Test(lsm_scan_cost, repeated_reports_compact_only_their_range)
{
    /* The dead records are too few to justify a compaction that reclaims space. */
    put_keys("k/", 4000, 200);
    rig_flush(&rig);
    put_keys("k/", 4000, 200);
    rig_flush(&rig);
    lsm_request_compaction(rig.db);
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    rig_delete(&rig, ++last_index, "k/0010");
    rig_delete(&rig, ++last_index, "k/0011");
    uint64_t compacted_bytes = nk_counter_get(&stats->compacted_bytes);

    struct nk_key_range range = range_of("k/0010", "k/0012");
    size_t scan_count = 0;
    for (; nk_counter_get(&stats->scan_compactions) == 0 && scan_count < 1000; scan_count++) {
        (void)count_blocks(range, true, false, 2);
        struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
        lsm_report_skipped_records(snapshot, range, 100);
        lsm_snapshot_release(&snapshot);
        cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    }
    cr_expect(scan_count > 10 && scan_count < 1000, "%zu scans", scan_count);
    cr_expect_not(lsm_compaction_pending(rig.db));
    (void)count_blocks(range, true, false, 0);
    cr_expect_lt(nk_counter_get(&stats->compacted_bytes) - compacted_bytes, 4000 * 200 / 4);
}
