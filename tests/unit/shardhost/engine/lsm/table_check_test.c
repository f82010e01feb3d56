/* Tests the verification of the parts of a table that are in memory. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/engine/lsm/db.h"
#include "services/shardhost/engine/lsm/table_format.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

#define KEYS 2000

static struct rig rig;
static struct lsm_stats *stats;
static struct lsm_table *table;
static struct lsm_footer *footer;

/* Each value equals its key. */
static bool has_all_keys(void)
{
    bool found = true;
    for (unsigned i = 1; i <= KEYS; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "k%06u", i);
        found &= strcmp(rig_get(&rig, key), key) == 0;
    }
    return found;
}

/* Creates one table, whose blocks are cached. The filters are pinned when they are first used. */
static void setup(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = options.write_buffer_total_bytes = options.block_cache_bytes = NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    for (unsigned i = 1; i <= KEYS; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "k%06u", i);
        rig_put(&rig, i, key, key);
    }
    rig_flush(&rig);
    stats = lsm_engine_stats(rig.engine);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &rig.db->versions.current->levels[i];
        table = level->count > 0 ? level->tables[0] : table;
    }
    cr_assert_eq(lsm_table_footer(table, LSM_MEMORY, (const struct lsm_footer **)&footer), NK_OK);
}

static void teardown(void)
{
    rig_deinit(&rig);
}

TestSuite(lsm_table_check, .init = setup, .fini = teardown, .timeout = 30);

static enum nk_err scrub(void)
{
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    enum nk_err err = lsm_checkpoint_check_next(checkpoint, &(uint64_t){0}, &(uint64_t){0});
    lsm_checkpoint_end(&checkpoint);
    return err;
}

/* Returns a block that remains in the cache. */
static struct lsm_cached *cached_block(struct lsm_handle handle)
{
    struct lsm_lookup lookup = {.reach = LSM_MEMORY};
    struct lsm_cached *reference = NULL;
    cr_assert_eq(lsm_table_block(table, handle, LSM_CACHE_TRANSIENT, &lookup, &reference), NK_OK);
    struct lsm_cached *block = reference;
    lsm_cached_release(&reference);
    return block;
}

static struct lsm_cached *first_child(const struct lsm_cached *index)
{
    struct lsm_block_cursor cursor = LSM_BLOCK_CURSOR_INIT;
    struct lsm_index_value child;
    cr_assert_eq(lsm_block_open(&cursor, lsm_cached_bytes(index)), NK_OK);
    cr_assert_eq(lsm_block_next(&cursor), NK_OK);
    cr_assert(lsm_index_value_decode(cursor.value, footer->start, &child));
    return cached_block(child.handle);
}

/* Zeroes the first half of a block. A filter then rules out half of the keys. */
static void corrupt_block(const struct lsm_cached *block)
{
    memset((void *)(uintptr_t)block->data, 0, block->size / 2);
}

/* Corrupts a block, and checks that a scrub restores the results of reads. */
static void expect_eviction(const struct lsm_cached *block)
{
    uint64_t count = nk_counter_get(&stats->cache_corrupt_blocks);
    corrupt_block(block);
    cr_assert_not(has_all_keys());
    cr_assert_eq(scrub(), NK_OK);
    cr_expect(has_all_keys());
    cr_expect_eq(nk_counter_get(&stats->cache_corrupt_blocks), count + 1);
}

Test(lsm_table_check, corrupt_data_and_index_blocks_are_evicted)
{
    cr_assert(has_all_keys());
    expect_eviction(first_child(first_child(lsm_table_pinned_top(table))));
    expect_eviction(first_child(lsm_table_pinned_top(table)));
}

Test(lsm_table_check, corrupt_pinned_blocks_are_replaced)
{
    expect_eviction(cached_block(lsm_footer_partition(footer, 0)));
    expect_eviction(lsm_table_pinned_top(table));
    expect_eviction(lsm_table_pinned_top(table));
}

Test(lsm_table_check, a_corrupt_filter_is_evicted_before_its_first_use)
{
    corrupt_block(cached_block(lsm_footer_partition(footer, 0)));
    cr_assert_eq(scrub(), NK_OK);
    cr_expect(has_all_keys());
}

Test(lsm_table_check, a_changed_key_bound_or_footer_is_a_fault)
{
    uint8_t *bytes[] = {(uint8_t *)(uintptr_t)lsm_table_meta(table)->largest.data,
                        (uint8_t *)&footer->filters_offset};
    for (size_t i = 0; i < NK_COUNT_OF(bytes); i++) {
        *bytes[i] ^= 1;
        cr_expect_eq(scrub(), NK_CORRUPT, "case %zu", i);
        *bytes[i] ^= 1;
        cr_expect_eq(scrub(), NK_OK, "case %zu", i);
    }
}

Test(lsm_table_check, intact_blocks_stay_cached)
{
    cr_assert(has_all_keys());
    uint64_t misses = nk_counter_get(&stats->cache_misses);
    cr_assert_eq(scrub(), NK_OK);
    cr_assert(has_all_keys());
    cr_expect_eq(nk_counter_get(&stats->cache_misses), misses);
}
