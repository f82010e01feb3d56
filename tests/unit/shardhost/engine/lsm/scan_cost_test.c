/* Tests which blocks an iterator reads, what a probe finds, and how the engine reacts to the
 * reports of scans. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/warm.h"
#include "services/shardhost/engine/lsm/db.h"
#include "tests/unit/shardhost/engine/lsm/checkpoint_copy.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

static struct rig rig;
static struct lsm_stats *stats;
static uint64_t last_index;

static void open_rig(size_t block_cache_bytes, uint32_t filter_bits_per_key)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 4 * NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.block_cache_bytes = block_cache_bytes;
    options.filter_bits_per_key = filter_bits_per_key;
    options.compression = LSM_COMPRESSION_NONE;
    options.table_bytes = 64 * NK_KIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    stats = lsm_engine_stats(rig.engine);
}

/* The block cache and the filters are disabled, so every access to an index or data block is
 * counted as a read. */
static void setup(void)
{
    open_rig(0, 0);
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

/* ---- Probes ---- */

#define PROBED_KEYS 3000

static void setup_with_cache(void)
{
    open_rig(32 * NK_MIB, 10);
}

TestSuite(lsm_probe, .timeout = 60, .init = setup_with_cache, .fini = teardown);

/* Probes a random range for each member of a group, and checks that no record is missed. Returns
 * the number of empty ranges that were not recognized. */
static size_t probe_random_ranges(struct nk_prng *prng, const bool *present)
{
    char bounds[NK_WARM_GROUP_MAX][2][16];
    struct lsm_range_probe probes[NK_WARM_GROUP_MAX];
    bool expected[NK_WARM_GROUP_MAX] = {0};
    for (size_t i = 0; i < NK_WARM_GROUP_MAX; i++) {
        unsigned first = (unsigned)nk_prng_below(prng, PROBED_KEYS - 4);
        unsigned limit = first + (unsigned)nk_prng_between(prng, 1, 4);
        (void)snprintf(bounds[i][0], sizeof bounds[i][0], "k/%04u", first);
        (void)snprintf(bounds[i][1], sizeof bounds[i][1], "k/%04u", limit);
        probes[i] =
            (struct lsm_range_probe){.db = rig.db, .range = range_of(bounds[i][0], bounds[i][1])};
        for (unsigned key = first; key < limit; key++) {
            expected[i] |= present[key];
        }
    }
    uint64_t read_count = nk_counter_get(&stats->read_blocks);
    (void)lsm_probe_ranges(probes, NK_WARM_GROUP_MAX);
    cr_assert_eq(nk_counter_get(&stats->read_blocks), read_count);
    size_t unrecognized_count = 0;
    for (size_t i = 0; i < NK_WARM_GROUP_MAX; i++) {
        cr_assert(probes[i].may_have_records || !expected[i], "%s", bounds[i][0]);
        unrecognized_count += probes[i].may_have_records && !expected[i];
    }
    return unrecognized_count;
}

Test(lsm_probe, finds_every_record_and_recognizes_most_empty_ranges)
{
    static const size_t value_sizes[] = {1, 1, 300, 300, 300, 5000};
    static bool present[PROBED_KEYS];
    static char value[5001];
    memset(value, 'v', sizeof value - 1);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    size_t count = 0;
    size_t unrecognized_count = 0;
    for (size_t round = 0; round < 40; round++) {
        for (size_t i = 0; i < 25; i++) {
            char key[16];
            unsigned number = (unsigned)nk_prng_below(&prng, PROBED_KEYS);
            size_t size = value_sizes[nk_prng_below(&prng, NK_COUNT_OF(value_sizes))];
            (void)snprintf(key, sizeof key, "k/%04u", number);
            rig_put(&rig, ++last_index, key, value + sizeof value - 1 - size);
            count += !present[number];
            present[number] = true;
        }
        if (round % 3 == 1) {
            lsm_request_flush(rig.db);
        } else if (round % 3 == 2) {
            rig_flush(&rig);
        }
        (void)probe_random_ranges(&prng, present);

        /* An iterator loads the data blocks into the cache. */
        (void)count_blocks(range_of("k/", "k0"), true, false, count);
        for (size_t i = 0; i < 25; i++) {
            unrecognized_count += probe_random_ranges(&prng, present);
        }
    }
    cr_expect_lt(unrecognized_count, 40 * 25 * NK_WARM_GROUP_MAX / 20);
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

/* Charges `count` records if the range starts with a tombstone, and returns whether it does. */
static bool skip_tombstone(struct nk_key_range range, uint64_t count)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    struct lsm_iter *iter;
    struct nk_bytes key;
    struct lsm_entry entry;
    lsm_iter_open(snapshot, range.start, range.end, &iter);
    bool found = lsm_iter_next(iter, &key, &entry, NULL) == NK_OK && entry.tombstone;
    if (found) {
        lsm_iter_charge_skipped(iter, count);
        lsm_report_skipped_records(snapshot);
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    return found;
}

Test(lsm_scan_cost, repeated_reports_compact_only_the_tables_of_their_records)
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
    rig_flush(&rig);
    rig_delete(&rig, ++last_index, "z");
    uint64_t compacted_bytes = nk_counter_get(&stats->compacted_bytes);

    /* This scan must not add the tables between the two ranges to the compaction. */
    cr_assert(skip_tombstone(range_of("z", "zz"), 1));
    struct nk_key_range range = range_of("k/0010", "k/0012");
    size_t scan_count = 0;
    while (scan_count < 1000 && skip_tombstone(range, 100)) {
        scan_count++;
    }
    cr_expect(scan_count > 10 && scan_count < 1000, "%zu scans", scan_count);
    cr_expect_not(lsm_compaction_pending(rig.db));
    (void)count_blocks(range, true, false, 0);
    cr_expect_lt(nk_counter_get(&stats->compacted_bytes) - compacted_bytes, 4000 * 200 / 4);
}
