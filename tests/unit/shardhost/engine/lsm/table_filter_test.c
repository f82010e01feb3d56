/* Tests the filters of tables: that they never change the result of a scan, which reads they avoid,
 * and how much memory they occupy. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/engine/lsm/filter.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_table_filter, .timeout = 120);

/* ---- Equivalence ---- */

#define KEY_BYTES_MAX 14

/* Generates a short key. Most bytes are separators, their neighbors in byte order, or extremes. */
static struct nk_bytes random_key(struct nk_prng *prng, uint8_t out[KEY_BYTES_MAX])
{
    static const uint8_t bytes[] = {'/', '/', '/', ':', ':', '.', '0', '9', ';', 0x00, 0xFF};
    size_t size = (size_t)nk_prng_between(prng, 1, KEY_BYTES_MAX);
    size_t choices = (size_t)nk_prng_between(prng, 4, NK_COUNT_OF(bytes));
    for (size_t i = 0; i < size; i++) {
        out[i] = nk_prng_below(prng, 20) == 0 ? (uint8_t)nk_prng_below(prng, 256)
                                              : bytes[nk_prng_below(prng, choices)];
    }
    return nk_bytes_of(out, size);
}

struct random_range {
    struct nk_key_range range;
    uint8_t start[KEY_BYTES_MAX];
    uint8_t end[KEY_BYTES_MAX];
    struct nk_key_bound bound;
};

/* Generates the range of a prefix, the rest of such a range, or two bounds with a common start. */
static void draw_range(struct nk_prng *prng, struct random_range *out)
{
    struct nk_bytes start = random_key(prng, out->start);
    struct nk_bytes prefix = nk_bytes_of(start.data, nk_prng_between(prng, 1, start.size));
    out->range = nk_key_range_of_prefix(prefix, &out->bound);
    uint64_t kind = nk_prng_below(prng, 3);
    if (kind >= 1) {
        out->range.start = start;
    }
    if (kind == 2) {
        out->range.end = random_key(prng, out->end);
        memcpy(out->end, prefix.data, prefix.size - 1);
    }
}

/* Appends the keys and log indexes of a range to `out`. The first step prefetches up to
 * `prefetch_count` times. */
static void read_range(struct rig *rig, struct nk_key_range range, bool forward,
                       uint64_t prefetch_count, struct nk_buf *out)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig->db);
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, range.start, range.end, &iter);
    if (!forward) {
        lsm_iter_seek_end(iter);
    }
    if (prefetch_count % 2 == 1) {
        lsm_iter_retain_blocks(iter);
    }
    enum nk_err err;
    do {
        struct nk_bytes key;
        struct lsm_entry entry;
        lsm_iter_set_reach(iter, prefetch_count > 0 ? LSM_PREFETCH : LSM_DISK);
        err = (forward ? lsm_iter_next : lsm_iter_prev)(iter, &key, &entry, NULL);
        cr_assert(err != NK_WOULD_BLOCK || prefetch_count > 0);
        prefetch_count = err == NK_WOULD_BLOCK ? prefetch_count - 1 : 0;
        if (err == NK_OK && !entry.tombstone) {
            nk_buf_append(out, key);
            nk_buf_append(out, nk_bytes_of(&entry.sequence, sizeof entry.sequence));
        }
    } while (err == NK_OK || err == NK_WOULD_BLOCK);
    cr_assert_eq(err, NK_NOT_FOUND);
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
}

static void compare_random_range(struct nk_prng *prng, struct rig *filtered, struct rig *plain)
{
    struct random_range random;
    draw_range(prng, &random);
    bool forward = nk_prng_below(prng, 2) == 0;
    struct nk_buf expected = {0};
    struct nk_buf actual = {0};
    read_range(plain, random.range, forward, 0, &expected);
    read_range(filtered, random.range, forward, nk_prng_below(prng, 6), &actual);
    cr_assert(nk_bytes_equal(nk_buf_bytes(&actual), nk_buf_bytes(&expected)));
    if (random.range.end.size > 0) {
        struct lsm_range_probe probe = {.db = filtered->db, .range = random.range};
        (void)lsm_probe_ranges(&probe, 1);
        cr_assert(probe.may_have_records || expected.size == 0);
    }
    nk_buf_deinit(&expected);
    nk_buf_deinit(&actual);
}

static void write_random_record(struct nk_prng *prng, struct rig rigs[2], uint64_t index)
{
    static const uint8_t value[5000];
    uint8_t key[KEY_BYTES_MAX];
    struct lsm_record record = {.key = random_key(prng, key),
                                .sequence = {1, index},
                                .tombstone = nk_prng_below(prng, 5) == 0};
    if (!record.tombstone) {
        record.value = nk_bytes_of(value, nk_prng_below(prng, 200) == 0 ? sizeof value : 10);
    }
    for (size_t i = 0; i < 2; i++) {
        lsm_write(rigs[i].db, &record);
        rig_commit(&rigs[i], index);
    }
}

static void compare_history(uint64_t seed)
{
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    struct lsm_options options = rig_options();
    options.memtable_bytes = options.write_buffer_total_bytes = 4 * NK_MIB;
    options.table_bytes = nk_prng_between(&prng, 4, 128) * NK_KIB;
    options.block_cache_bytes = seed % 3 == 0 ? 0 : seed * seed * 4 * NK_KIB;
    struct rig rigs[2];
    options.filter_bits_per_key = seed % 2 == 0 ? 10 : LSM_FILTER_BITS_MAX;
    rig_init(&rigs[0], seed, &options);
    options.filter_bits_per_key = 0;
    rig_init(&rigs[1], seed, &options);
    rig_must_open(&rigs[0]);
    rig_must_open(&rigs[1]);
    uint64_t index = 0;
    for (size_t round = 0; round < 10; round++) {
        for (uint64_t left = nk_prng_between(&prng, 1, 1500); left > 0; left--) {
            write_random_record(&prng, rigs, ++index);
        }
        rig_flush(&rigs[0]);
        rig_flush(&rigs[1]);
        if (nk_prng_below(&prng, 3) == 0) {
            rig_reopen(&rigs[0]);
        }
        for (size_t i = 0; i < 200; i++) {
            compare_random_range(&prng, &rigs[0], &rigs[1]);
        }
    }
    cr_expect_gt(nk_gauge_get(&lsm_engine_stats(rigs[0].engine)->prefix_filter_bytes), 0);
    rig_deinit(&rigs[0]);
    rig_deinit(&rigs[1]);
}

Test(lsm_table_filter, scans_equal_those_without_filters)
{
    for (uint64_t seed = 1; seed <= (rig_is_long_run() ? 100 : 8); seed++) {
        compare_history(seed);
    }
}

/* ---- Costs ---- */

#define DIRECTORIES 20000

static struct rig rig;
static struct lsm_stats *stats;
static uint64_t last_index;

/* Writes one table, with a key in each directory whose number is even. */
static void write_table(const char *suffix)
{
    for (unsigned i = 0; i < DIRECTORIES; i += 2) {
        char key[128];
        (void)snprintf(key, sizeof key, "d/%05u/%s", i, suffix);
        rig_put(&rig, ++last_index, key, "value");
    }
    rig_flush(&rig);
}

static void open_rig(size_t block_cache_bytes)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = options.write_buffer_total_bytes = 16 * NK_MIB;
    options.block_cache_bytes = block_cache_bytes;
    options.compression = LSM_COMPRESSION_NONE;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    stats = lsm_engine_stats(rig.engine);
}

Test(lsm_table_filter, a_listing_rarely_reads_a_table_without_its_prefix)
{
    open_rig(NK_MIB);
    write_table("key");
    size_t searched_count = 0;
    uint64_t hits = nk_counter_get(&stats->cache_hits);
    for (unsigned i = 1; i < 2000; i += 2) {
        char prefix[16];
        struct nk_key_bound bound;
        (void)snprintf(prefix, sizeof prefix, "d/%05u/%s", i * 9, i % 3 == 0 ? "k" : "");
        struct lsm_range_probe probe = {
            .db = rig.db, .range = nk_key_range_of_prefix(nk_bytes_of_string(prefix), &bound)};
        (void)lsm_probe_ranges(&probe, 1);
        searched_count += probe.may_have_records;
        struct nk_buf records = {0};
        read_range(&rig, probe.range, i % 4 == 1, 0, &records);
        cr_assert_eq(records.size, 0);
    }
    cr_expect_leq(searched_count, 20);
    cr_expect_leq(nk_counter_get(&stats->read_blocks), 20);
    cr_expect_leq(nk_counter_get(&stats->cache_hits) - hits, 1000 + 3 * 20);
    rig_deinit(&rig);
}

Test(lsm_table_filter, a_get_loads_one_partition_of_one_filter)
{
    open_rig(NK_MIB);
    write_table("key");
    rig_reopen(&rig);
    int64_t cached_bytes = nk_gauge_get(&stats->cache_bytes);
    cr_expect_str_eq(rig_get(&rig, "d/00001/key"), "");
    cr_expect_eq(nk_counter_get(&stats->read_blocks), 1);
    cr_expect_leq(nk_gauge_get(&stats->cache_bytes) - cached_bytes, 4097);
    cr_expect_gt(nk_gauge_get(&stats->key_filter_bytes), 3 * 4097);
    rig_deinit(&rig);
}

Test(lsm_table_filter, keys_with_many_separators_add_a_bounded_number_of_prefixes)
{
    open_rig(NK_MIB);
    write_table("a/b/c/d/e/f/g/h/i/j/k/l/m/n/o/p/q/r/s/t/u/v/w/x/y/z");
    cr_expect_leq(nk_gauge_get(&stats->prefix_filter_bytes),
                  LSM_FILTER_PREFIXES_MAX * nk_gauge_get(&stats->key_filter_bytes));
    rig_deinit(&rig);
}

Test(lsm_table_filter, the_cache_and_the_statistics_cover_only_the_live_tables)
{
    open_rig(16 * NK_MIB);
    for (size_t i = 0; i < 10; i++) {
        write_table("key");
    }
    lsm_request_compaction(rig.db);
    rig_flush(&rig);
    int64_t key_bytes = nk_gauge_get(&stats->key_filter_bytes);
    int64_t prefix_bytes = nk_gauge_get(&stats->prefix_filter_bytes);
    int64_t total_bytes = key_bytes + prefix_bytes + nk_gauge_get(&stats->index_bytes);
    int64_t filter_bytes = DIRECTORIES / 2 * 10 / 8;
    cr_expect(key_bytes >= filter_bytes && key_bytes < filter_bytes * 11 / 10);
    cr_expect(prefix_bytes >= filter_bytes && prefix_bytes < filter_bytes * 11 / 10);
    cr_expect_gt(nk_gauge_get(&stats->index_bytes), 0);
    cr_expect_geq(nk_gauge_get(&stats->cache_bytes), total_bytes);
    cr_expect_lt(nk_gauge_get(&stats->cache_bytes), total_bytes * 11 / 10);
    rig_close(&rig);
    cr_expect_eq(nk_gauge_get(&stats->key_filter_bytes), 0);
    cr_expect_eq(nk_gauge_get(&stats->prefix_filter_bytes), 0);
    cr_expect_eq(nk_gauge_get(&stats->index_bytes), 0);
    rig_deinit(&rig);
}
