#include "services/shardhost/engine/lsm/chunk.h"

#include <criterion/criterion.h>

TestSuite(lsm_chunk, .timeout = 10);

Test(lsm_chunk, reuses_returned_chunk)
{
    struct nk_gauge in_use = {0};
    struct lsm_chunk_pool pool;
    lsm_chunk_pool_init(&pool, 1 << 20, &in_use);
    struct lsm_chunk *first = lsm_chunk_take(&pool, 4096);
    cr_expect_eq(nk_gauge_get(&in_use), 4096);
    lsm_chunk_return(&pool, first);
    cr_expect_eq(nk_gauge_get(&in_use), 0);
    cr_expect_eq(pool.held_bytes, 4096);
    struct lsm_chunk *other = lsm_chunk_take(&pool, 8192);
    struct lsm_chunk *again = lsm_chunk_take(&pool, 4096);
    cr_expect_eq(again, first);
    cr_expect_eq(pool.held_bytes, 4096 + 8192);
    other->next = again;
    lsm_chunk_return(&pool, other);
    lsm_chunk_pool_deinit(&pool);
}

Test(lsm_chunk, idle_chunks_stay_within_budget)
{
    struct nk_gauge in_use = {0};
    struct lsm_chunk_pool pool;
    lsm_chunk_pool_init(&pool, 64 << 10, &in_use);
    struct lsm_chunk *chunks = NULL;
    for (size_t i = 0; i < 16; i++) {
        struct lsm_chunk *chunk = lsm_chunk_take(&pool, 4096);
        chunk->next = chunks;
        chunks = chunk;
    }
    lsm_chunk_return(&pool, chunks);
    cr_expect_eq(pool.held_bytes, 64 << 10);
    struct lsm_chunk *large = lsm_chunk_take(&pool, 32 << 10);
    cr_expect_leq(pool.held_bytes, 64 << 10, "idle chunks must be freed to stay within the budget");
    struct lsm_chunk *huge = lsm_chunk_take(&pool, 100 << 10);
    cr_expect_eq(pool.held_bytes, 132 << 10, "the budget does not limit chunks in use");
    lsm_chunk_return(&pool, huge);
    cr_expect_eq(pool.held_bytes, 32 << 10, "irregular sizes must not be pooled");
    lsm_chunk_return(&pool, large);
    lsm_chunk_pool_deinit(&pool);
}

Test(lsm_chunk, shrink_frees_largest_idle_chunk_first)
{
    struct nk_gauge in_use = {0};
    struct lsm_chunk_pool pool;
    lsm_chunk_pool_init(&pool, 1 << 20, &in_use);
    struct lsm_chunk *small = lsm_chunk_take(&pool, 4096);
    small->next = lsm_chunk_take(&pool, 8192);
    lsm_chunk_return(&pool, small);
    struct lsm_chunk *used = lsm_chunk_take(&pool, 16384);
    cr_expect_eq(pool.idle_bytes, 4096 + 8192);
    lsm_chunk_pool_shrink(&pool);
    cr_expect_eq(pool.idle_bytes, 4096);
    lsm_chunk_pool_shrink(&pool);
    cr_expect_eq(pool.idle_bytes, 0);
    lsm_chunk_pool_shrink(&pool);
    cr_expect_eq(pool.held_bytes, 16384, "chunks in use must not be freed");
    lsm_chunk_return(&pool, used);
    lsm_chunk_pool_deinit(&pool);
}
