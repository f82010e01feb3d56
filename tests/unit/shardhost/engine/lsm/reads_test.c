/* Tests the block cache statistics, and reads while the file cache is contended. */

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/units.h"
#include "services/shardhost/engine/lsm/db.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_reads, .timeout = 30);

#define KEYS 2000

static struct rig rig;
static struct lsm_stats *stats;

struct counts {
    uint64_t hits;
    uint64_t misses;
};

/* Creates one table with many data blocks. Its filter and index blocks are cached. */
static void setup(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 2 * NK_MIB;
    options.write_buffer_total_bytes = 8 * NK_MIB;
    options.block_cache_bytes = NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    for (uint64_t i = 1; i <= KEYS; i++) {
        char key[16];
        char value[65];
        (void)snprintf(key, sizeof key, "k%06u", (unsigned)i);
        (void)snprintf(value, sizeof value, "%064u", (unsigned)(i * 2654435761U));
        rig_put(&rig, i, key, value);
    }
    rig_flush(&rig);
    stats = lsm_engine_stats(rig.engine);
}

static void teardown(void)
{
    /* This asserts that all files have been closed. */
    rig_deinit(&rig);
}

static struct counts current_counts(void)
{
    return (struct counts){nk_counter_get(&stats->cache_hits),
                           nk_counter_get(&stats->cache_misses)};
}

static enum nk_err get_by_snapshot(const char *key, enum lsm_reach reach)
{
    struct lsm_entry entry;
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    enum nk_err err = lsm_snapshot_get(snapshot, nk_bytes_of_string(key), reach, &entry, NULL);
    lsm_snapshot_release(&snapshot);
    return err;
}

static void expect_counted(struct counts since, uint64_t hits, uint64_t misses)
{
    struct counts now = current_counts();
    cr_expect_eq(now.hits - since.hits, hits, "hits %llu, not %llu",
                 (unsigned long long)(now.hits - since.hits), (unsigned long long)hits);
    cr_expect_eq(now.misses - since.misses, misses, "misses %llu, not %llu",
                 (unsigned long long)(now.misses - since.misses), (unsigned long long)misses);
}

Test(lsm_reads, retried_get_counts_each_block_once, .init = setup, .fini = teardown)
{
    struct lsm_entry entry;
    struct nk_bytes key = nk_bytes_of_string("k001000");
    struct counts before = current_counts();
    cr_assert_eq(lsm_get(rig.db, key, LSM_MEMORY, &entry, NULL), NK_WOULD_BLOCK);
    expect_counted(before, 0, 0);
    cr_assert_eq(get_by_snapshot("k001000", LSM_DISK), NK_OK);

    /* The filter, the top-level index and the index block are hits, and the data block is a
     * miss. */
    expect_counted(before, 3, 1);
    before = current_counts();
    cr_assert_eq(lsm_get(rig.db, key, LSM_MEMORY, &entry, NULL), NK_OK);
    expect_counted(before, 4, 0);
}

Test(lsm_reads, counts_only_accessed_blocks, .init = setup, .fini = teardown)
{
    struct counts before = current_counts();
    cr_assert_eq(get_by_snapshot("k001000-not", LSM_MEMORY), NK_NOT_FOUND);
    expect_counted(before, 1, 0);
    rig_put(&rig, KEYS + 1, "k001000", "new");
    before = current_counts();
    cr_assert_eq(get_by_snapshot("k001000", LSM_MEMORY), NK_OK);
    expect_counted(before, 0, 0);
}

Test(lsm_reads, blocks_are_uncached_after_reopen, .init = setup, .fini = teardown)
{
    rig_reopen(&rig);
    struct counts before = current_counts();
    uint64_t blocks = nk_counter_get(&stats->read_blocks);
    cr_assert_eq(get_by_snapshot("k001000", LSM_MEMORY), NK_WOULD_BLOCK);
    cr_assert_eq(get_by_snapshot("k001000", LSM_DISK), NK_OK);
    expect_counted(before, 0, 4);
    cr_expect_eq(nk_counter_get(&stats->read_blocks) - blocks, 4);
}

Test(lsm_reads, counts_iterator_blocks_but_not_compaction_blocks, .init = setup, .fini = teardown)
{
    struct lsm_iter *iter = NULL;
    struct lsm_entry entry;
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    struct counts before = current_counts();
    lsm_iter_open(snapshot, nk_bytes_of(NULL, 0), nk_bytes_of(NULL, 0), &iter);
    cr_assert_eq(lsm_iter_next(iter, &key, &entry, &value), NK_OK);

    /* The top-level index and the index block are hits, and the data block is a miss. */
    expect_counted(before, 2, 1);
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);

    before = current_counts();
    uint64_t compactions = nk_counter_get(&stats->compactions);
    for (uint64_t i = 1; i <= 5; i++) {
        rig_put(&rig, KEYS + 2 * i, "k000001", "new");
        rig_put(&rig, KEYS + 2 * i + 1, "k001999", "new");
        rig_flush(&rig);
    }
    cr_expect_gt(nk_counter_get(&stats->compactions), compactions);
    expect_counted(before, 0, 0);
}

/* ---- File cache contention ---- */

Test(lsm_reads, reads_do_not_wait_for_file_cache_latch, .init = setup, .fini = teardown)
{
    rig_reopen(&rig);
    cr_assert_not(atomic_flag_test_and_set(&rig.engine->files.latch));
    char expected[65];
    (void)snprintf(expected, sizeof expected, "%064u", (unsigned)(1000 * 2654435761U));
    cr_expect_str_eq(rig_get(&rig, "k001000"), expected);
    rig_put(&rig, KEYS + 1, "k001000", "new");
    rig_flush(&rig);
    cr_expect_str_eq(rig_get(&rig, "k001000"), "new");
    rig_close(&rig);
    atomic_flag_clear(&rig.engine->files.latch);
    rig_must_open(&rig);
    cr_expect_str_eq(rig_get(&rig, "k001000"), "new");

    cr_assert_not(atomic_flag_test_and_set(&rig.engine->files.latch));

    /* With the latch held, the cached files stay open until the engine is closed. */
    rig_close(&rig);
    atomic_flag_clear(&rig.engine->files.latch);
}
