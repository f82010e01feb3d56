/* Checks the storage engine's metrics against the work that was actually done. */

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "services/shardhost/host/host.h"
#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_metrics, .timeout = 20);

#define VALUE_BYTES           ((uint64_t)3999)

/* The number of level-0 tables that triggers a compaction. */
#define L0_COMPACTION_TRIGGER 4

/* The output level of that compaction. */
#define LEVEL_BOTTOM          "level=\"L6\""
#define SERIES_MAX            96
#define DIRECTORY             "lsm/shard-3"
#define HITS                  "lsm_block_cache_hits_total"
#define MISSES                "lsm_block_cache_misses_total"
#define MEMTABLE              "lsm_memtable_size_bytes{shard_id=\"3\"}"
#define DURATION_OF(suffix, result)                                                                \
    "lsm_compaction_duration_ms_" suffix "{" LEVEL_BOTTOM ",result=\"" result "\"}"

static struct test_host node;

static void setup(void)
{
    test_host_open(&node);
}

static void teardown(void)
{
    test_host_close(&node);
}

static uint64_t metric(const char *series)
{
    return fake_env_metric(&node.fake, series);
}

/* Advances the clock so that the once-per-second metrics are updated. */
static void advance_one_second(void)
{
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
}

static uint64_t send_long_put(size_t key)
{
    static char value[VALUE_BYTES + 1];
    char name[24];
    memset(value, 'v', VALUE_BYTES);
    (void)snprintf(name, sizeof name, "k%zu", key);
    return test_host_send_put(&node, name, value);
}

static void put(size_t key)
{
    uint64_t id = send_long_put(key);
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
}

static void put_until_flushed(uint64_t flushes)
{
    for (size_t i = 0; metric("lsm_flushes_total") < flushes; i++) {
        cr_assert_lt(i, 4 * flushes);
        put(i % 3);
    }
}

static void get(const char *key, uint64_t value_bytes)
{
    uint64_t id = test_host_send_get(&node, key, "");
    test_host_settle(&node);
    cr_assert_eq(strlen(test_host_value(&node, id)), value_bytes);
}

/* Returns the number of tables in the shard's directory, and their total size in *out_bytes. */
static size_t count_tables(uint64_t *out_bytes)
{
    struct nk_buf names = {0};
    size_t count = 0;
    *out_bytes = 0;
    sim_fs_list(node.fake.fs, DIRECTORY, &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = strtok((char *)names.data, "\n"); name != NULL; name = strtok(NULL, "\n")) {
        if (strstr(name, ".sst") != NULL) {
            char path[64];
            struct nk_buf bytes = {0};
            (void)snprintf(path, sizeof path, DIRECTORY "/%s", name);
            sim_fs_read(node.fake.fs, path, &bytes);
            *out_bytes += bytes.size;
            count++;
            nk_buf_deinit(&bytes);
        }
    }
    nk_buf_deinit(&names);
    return count;
}

static uint64_t sstable_count(uint32_t shard, size_t level)
{
    char series[SERIES_MAX];
    (void)snprintf(series, sizeof series, "lsm_sstable_count{level=\"L%zu\",shard_id=\"%u\"}",
                   level, shard);
    return metric(series);
}

Test(shardhost_metrics, memtable_size_tracks_puts_and_flushes, .init = setup, .fini = teardown)
{
    node.fake.config.lsm.memtable_bytes = 64 * NK_KIB;
    test_host_restart(&node);
    put(0);
    advance_one_second();
    uint64_t one_value_bytes = metric(MEMTABLE);
    cr_expect_geq(one_value_bytes, VALUE_BYTES);
    node.shard = 5;
    put(0);
    put(1);
    advance_one_second();
    cr_expect_eq(metric(MEMTABLE), one_value_bytes, "puts to another shard must not count");
    cr_expect_geq(metric("lsm_memtable_size_bytes{shard_id=\"5\"}"), 2 * VALUE_BYTES);
    node.shard = TEST_HOST_SHARD;
    for (size_t i = 1; i < 10; i++) {
        put(i);
    }
    advance_one_second();
    cr_expect_geq(metric(MEMTABLE), 10 * VALUE_BYTES);
    cr_expect_leq(metric(MEMTABLE), 64 * NK_KIB);
    cr_expect_eq(metric("lsm_flushes_total"), 0);
    put_until_flushed(1);
    advance_one_second();
    cr_expect_lt(metric(MEMTABLE), 2 * VALUE_BYTES);
    cr_expect_eq(sstable_count(TEST_HOST_SHARD, 0), 1);
    cr_expect_eq(sstable_count(5, 0), 0);
}

/* Writes until `flushes` flushes have completed, and checks the metrics. */
static void flush_and_check(uint64_t flushes)
{
    uint64_t bytes;
    put_until_flushed(flushes);
    advance_one_second();
    cr_expect_eq(metric("lsm_flushes_total"), flushes);
    cr_expect_eq(count_tables(&bytes), flushes);
    cr_expect_eq(sstable_count(TEST_HOST_SHARD, 0), flushes);
    cr_expect_eq(metric("lsm_flushed_bytes_total"), bytes);
    cr_expect_eq(metric("lsm_compaction_debt_bytes"), 0);
    cr_expect_eq(metric("lsm_compactions_total"), 0);
}

/* Flushes until a compaction is due but has not started. */
static void flush_until_due(void)
{
    uint64_t bytes;
    for (uint64_t flushes = 1; flushes < L0_COMPACTION_TRIGGER; flushes++) {
        flush_and_check(flushes);
    }
    for (size_t i = 0; metric("lsm_compaction_debt_bytes") == 0; i++) {
        cr_assert_lt(i, 100);
        if (i % 8 == 0) {
            (void)send_long_put(i / 8 % 3);
        }
        test_host_tick(&node);
        (void)fake_env_run_jobs(&node.fake);
    }
    cr_expect_eq(count_tables(&bytes), L0_COMPACTION_TRIGGER);
    cr_expect_eq(metric("lsm_flushed_bytes_total"), bytes);
    cr_expect_eq(metric("lsm_compaction_debt_bytes"), bytes);
    cr_expect_eq(metric("lsm_compactions_total"), 0);
}

/* Runs the pending compaction so that it takes `duration_ms`. */
static void compact(uint64_t duration_ms)
{
    test_host_tick(&node);
    fake_env_advance(&node.fake, duration_ms);
    (void)fake_env_run_jobs(&node.fake);
    test_host_settle(&node);
}

static void check_all_compacted(void)
{
    uint64_t bytes;
    advance_one_second();
    cr_expect_eq(count_tables(&bytes), 1);
    cr_expect_eq(sstable_count(TEST_HOST_SHARD, 0), 0);
    cr_expect_eq(sstable_count(TEST_HOST_SHARD, 6), 1);
    cr_expect_eq(metric("lsm_flushes_total"), L0_COMPACTION_TRIGGER);
    cr_expect_eq(metric("lsm_compactions_total"), 1);
    cr_expect_eq(metric("lsm_compaction_debt_bytes"), 0);
    cr_expect_eq(metric(DURATION_OF("count", "success")), 1);
}

Test(shardhost_metrics, counts_flushes_and_compactions, .init = setup, .fini = teardown)
{
    uint64_t bytes;
    flush_until_due();
    compact(100);
    check_all_compacted();
    cr_expect_eq(count_tables(&bytes), 1);
    cr_expect_eq(metric("lsm_compacted_bytes_total"), bytes);
    cr_expect_eq(metric(DURATION_OF("sum", "success")), 100);
    cr_expect_eq(metric(DURATION_OF("count", "error")), 0);
}

Test(shardhost_metrics, counts_out_of_space_compaction_as_an_error, .init = setup, .fini = teardown)
{
    uint64_t bytes;
    flush_until_due();
    sim_fs_limit_space(node.fake.fs, 100);
    compact(50);
    cr_expect_eq(metric(DURATION_OF("count", "error")), 1);
    cr_expect_eq(metric(DURATION_OF("sum", "error")), 50);
    cr_expect_eq(metric(DURATION_OF("count", "success")), 0);
    cr_expect_eq(metric("lsm_compactions_total"), 0);
    cr_expect_eq(metric("lsm_compaction_debt_bytes"), metric("lsm_flushed_bytes_total"));
    sim_fs_limit_space(node.fake.fs, UINT64_MAX);

    /* The compaction is retried. */
    advance_one_second();
    check_all_compacted();
    cr_expect_eq(metric(DURATION_OF("count", "error")), 1);
    (void)count_tables(&bytes);
    cr_expect_geq(metric("lsm_compacted_bytes_total"), bytes);
}

Test(shardhost_metrics, one_failed_compaction_does_not_make_a_filling_disk_full, .init = setup,
     .fini = teardown)
{
    struct host *host = node.role;
    flush_until_due();
    lsm_engine_set_space(host->engine, UINT32_MAX, 0);
    sim_fs_limit_space(node.fake.fs, 100);
    compact(50);
    cr_expect_eq(metric(DURATION_OF("count", "error")), 1);
    cr_expect_eq(host->disk.trees_full, 0);
    advance_one_second();
    cr_expect(host->disk.full);
    sim_fs_limit_space(node.fake.fs, UINT64_MAX);
}

/* Performs a get and checks its block cache hits and misses. */
static void check_get(const char *key, uint64_t value_bytes, uint64_t hits, uint64_t misses)
{
    uint64_t hits_before = metric(HITS);
    uint64_t misses_before = metric(MISSES);
    get(key, value_bytes);
    cr_expect_eq(metric(HITS) - hits_before, hits, "%s: %u hits", key,
                 (unsigned)(metric(HITS) - hits_before));
    cr_expect_eq(metric(MISSES) - misses_before, misses, "%s: %u misses", key,
                 (unsigned)(metric(MISSES) - misses_before));
}

/* A get reads four blocks: the filter, the top-level index, an index block and a data block. The
 * table has two data blocks. */
Test(shardhost_metrics, counts_block_cache_hits_and_misses, .init = setup, .fini = teardown)
{
    node.fake.config.lsm.memtable_bytes = 16 * NK_KIB;
    test_host_restart(&node);
    put_until_flushed(1);
    test_host_restart(&node);
    test_host_settle(&node);
    cr_expect_eq(metric(HITS), 0);
    cr_expect_eq(metric(MISSES), 0);
    cr_expect_eq(metric("lsm_block_cache_bytes"), 0);
    check_get("k0", VALUE_BYTES, 0, 4);
    uint64_t bytes = metric("lsm_block_cache_bytes");
    cr_expect_geq(bytes, VALUE_BYTES);
    check_get("k0", VALUE_BYTES, 4, 0);
    cr_expect_eq(metric("lsm_block_cache_bytes"), bytes);
    check_get("k2", VALUE_BYTES, 3, 1);
    cr_expect_geq(metric("lsm_block_cache_bytes"), bytes + VALUE_BYTES);

    /* The filter rules out this key. */
    check_get("k00", 0, 1, 0);

    /* This key sorts before the table's first key. */
    check_get("a", 0, 0, 0);
    put(0);

    /* This key is now in the memtable. */
    check_get("k0", VALUE_BYTES, 0, 0);
}
