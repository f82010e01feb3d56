#include "services/shardhost/engine/lsm/cache.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>

#include "common/base/units.h"

TestSuite(lsm_cache, .timeout = 30);

#define BLOCK    ((size_t)1000)
#define CAPACITY (64 * NK_KIB)

static struct lsm_stats stats;
static struct lsm_cache *cache;

static void setup(void)
{
    memset(&stats, 0, sizeof stats);
    lsm_cache_open(CAPACITY, 0, &stats, &cache);
}

static void teardown(void)
{
    lsm_cache_close(&cache);
    cr_expect_eq(nk_gauge_get(&stats.cache_bytes), 0);
}

static void insert_block(uint64_t table, uint64_t offset, enum lsm_cache_class class)
{
    struct lsm_cached *block = lsm_cached_new(BLOCK);
    memset(block->data, (int)(offset % 251), BLOCK);
    lsm_cache_insert(cache, table, offset, class, &block);
    lsm_cached_release(&block);
}

static bool is_cached(uint64_t table, uint64_t offset)
{
    struct lsm_cached *block = lsm_cache_find(cache, table, offset, LSM_CACHE_LOW_PRIORITY);
    bool intact = block != NULL && block->size == BLOCK && block->data[7] == offset % 251;
    cr_expect_eq(intact, block != NULL);
    lsm_cached_release(&block);
    return intact;
}

static int64_t cached_bytes(void)
{
    return nk_gauge_get(&stats.cache_bytes);
}

Test(lsm_cache, finds_inserted_block, .init = setup, .fini = teardown)
{
    insert_block(1, 5, LSM_CACHE_LOW_PRIORITY);
    cr_expect(is_cached(1, 5));
    cr_expect_not(is_cached(1, 6));
    cr_expect_not(is_cached(2, 5));
}

Test(lsm_cache, stays_within_capacity, .init = setup, .fini = teardown)
{
    for (uint64_t offset = 0; offset < 1000; offset++) {
        insert_block(1, offset, offset % 3 == 0 ? LSM_CACHE_HIGH_PRIORITY : LSM_CACHE_LOW_PRIORITY);
        cr_expect_leq(cached_bytes(), (int64_t)CAPACITY);
    }
    cr_expect_gt(cached_bytes(), (int64_t)(CAPACITY / 2));
}

Test(lsm_cache, scan_does_not_evict_hot_blocks, .init = setup, .fini = teardown)
{
    for (uint64_t offset = 0; offset < 20; offset++) {
        insert_block(1, offset, LSM_CACHE_LOW_PRIORITY);
        cr_expect(is_cached(1, offset));
    }
    for (uint64_t offset = 0; offset < 2000; offset++) {
        insert_block(2, offset, LSM_CACHE_LOW_PRIORITY);
    }
    size_t left = 0;
    for (uint64_t offset = 0; offset < 20; offset++) {
        left += is_cached(1, offset);
    }
    cr_expect_eq(left, 20);
}

Test(lsm_cache, repeated_reads_by_iterators_do_not_evict_hot_blocks, .init = setup,
     .fini = teardown)
{
    for (uint64_t offset = 0; offset < 20; offset++) {
        insert_block(1, offset, LSM_CACHE_LOW_PRIORITY);
        cr_expect(is_cached(1, offset));
    }
    for (uint64_t offset = 0; offset < 2000; offset++) {
        insert_block(2, offset, LSM_CACHE_TRANSIENT);
        struct lsm_cached *block = lsm_cache_find(cache, 2, offset, LSM_CACHE_TRANSIENT);
        cr_expect_not_null(block);
        lsm_cached_release(&block);
    }
    for (uint64_t offset = 0; offset < 20; offset++) {
        cr_expect(is_cached(1, offset));
    }
}

#define HOT_BLOCKS 20

static void insert_hot_blocks(void)
{
    for (uint64_t offset = 0; offset < HOT_BLOCKS; offset++) {
        insert_block(1, offset, LSM_CACHE_HIGH_PRIORITY);
    }
}

static void expect_hot_blocks(void)
{
    for (uint64_t offset = 0; offset < HOT_BLOCKS; offset++) {
        cr_expect(is_cached(1, offset));
    }
}

Test(lsm_cache, blocks_that_a_scan_holds_do_not_evict_hot_blocks, .init = setup, .fini = teardown)
{
    struct lsm_cached *held[200];
    insert_hot_blocks();
    for (size_t i = 0; i < NK_COUNT_OF(held); i++) {
        held[i] = lsm_cached_new(BLOCK);
        lsm_cache_insert(cache, 2, i, LSM_CACHE_TRANSIENT, &held[i]);
    }
    expect_hot_blocks();
    for (size_t i = 0; i < NK_COUNT_OF(held); i++) {
        lsm_cached_release(&held[i]);
    }
}

Test(lsm_cache, retained_blocks_stay_until_they_are_demoted, .init = setup, .fini = teardown)
{
    insert_hot_blocks();
    for (uint64_t offset = 0; offset < 2000; offset++) {
        /* A block is retained when it is inserted, or when a later page finds it. */
        insert_block(2, offset, offset % 2 == 0 ? LSM_CACHE_RETAINED : LSM_CACHE_TRANSIENT);
        struct lsm_cached *block = lsm_cache_find(cache, 2, offset, LSM_CACHE_RETAINED);
        lsm_cached_release(&block);
        if (offset >= 25) {
            block = lsm_cache_find(cache, 2, offset - 25, LSM_CACHE_RETAINED);
            cr_assert_not_null(block);
            lsm_cache_demote(cache, block);
            lsm_cached_release(&block);
        }
    }
    expect_hot_blocks();
}

Test(lsm_cache, a_scan_does_not_demote_hot_blocks, .init = setup, .fini = teardown)
{
    insert_hot_blocks();
    for (uint64_t offset = 0; offset < HOT_BLOCKS; offset++) {
        struct lsm_cached *block = lsm_cache_find(cache, 1, offset, LSM_CACHE_RETAINED);
        lsm_cache_demote(cache, block);
        lsm_cached_release(&block);
    }
    for (uint64_t offset = 0; offset < 200; offset++) {
        insert_block(2, offset, LSM_CACHE_TRANSIENT);
    }
    expect_hot_blocks();
}

Test(lsm_cache, referenced_block_survives_erase, .init = setup, .fini = teardown)
{
    insert_block(1, 1, LSM_CACHE_LOW_PRIORITY);
    struct lsm_cached *block = lsm_cache_find(cache, 1, 1, LSM_CACHE_LOW_PRIORITY);
    cr_assert_not_null(block);
    lsm_cache_erase(cache, 1, 1);
    cr_expect_not(is_cached(1, 1));
    cr_expect_eq(block->data[7], 1);
    lsm_cached_release(&block);
}

Test(lsm_cache, reserves_at_most_half_of_capacity, .init = setup, .fini = teardown)
{
    for (uint64_t offset = 0; offset < 200; offset++) {
        insert_block(1, offset, LSM_CACHE_LOW_PRIORITY);
    }
    cr_expect(lsm_cache_reserve(cache, CAPACITY / 2));
    cr_expect_not(lsm_cache_reserve(cache, 1));
    for (uint64_t offset = 0; offset < 200; offset++) {
        insert_block(2, offset, LSM_CACHE_LOW_PRIORITY);
    }
    cr_expect_leq(cached_bytes(), (int64_t)CAPACITY, "reservations must count toward the capacity");
    lsm_cache_unreserve(cache, CAPACITY / 2);
    cr_expect_leq(cached_bytes(), (int64_t)(CAPACITY / 2));
}

Test(lsm_cache, zero_capacity_caches_nothing)
{
    memset(&stats, 0, sizeof stats);
    lsm_cache_open(0, 0, &stats, &cache);
    insert_block(1, 1, LSM_CACHE_HIGH_PRIORITY);
    cr_expect_not(is_cached(1, 1));
    cr_expect_not(lsm_cache_reserve(cache, 1));
    lsm_cache_close(&cache);
}

Test(lsm_cache, ids_are_unique, .init = setup, .fini = teardown)
{
    uint64_t first = lsm_cache_new_id(cache);
    cr_expect_neq(lsm_cache_new_id(cache), first);
}
