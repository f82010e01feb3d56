
#include <signal.h>

#include <criterion/criterion.h>

#include "common/base/arena.h"
#include "common/base/units.h"

TestSuite(base_arena, .timeout = 10);

Test(base_arena, blocks_are_aligned_and_disjoint)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 0);
    cr_expect_eq(arena.total_bytes, 0, "an unused arena must not allocate");
    unsigned char *blocks[200];
    for (size_t i = 0; i < NK_COUNT_OF(blocks); i++) {
        blocks[i] = nk_arena_alloc(&arena, i);
        cr_assert_eq((uintptr_t)blocks[i] % 16, 0);
        memset(blocks[i], (int)i, i);
    }
    for (size_t i = 0; i < NK_COUNT_OF(blocks); i++) {
        for (size_t byte = 0; byte < i; byte++) {
            cr_assert_eq(blocks[i][byte], i);
        }
    }
    cr_expect_geq(arena.total_bytes, arena.used_bytes);
    nk_arena_deinit(&arena);
    cr_expect_eq(arena.total_bytes, 0);
}

Test(base_arena, empty_blocks_are_distinct)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 0);
    cr_expect_neq(nk_arena_alloc(&arena, 0), nk_arena_alloc(&arena, 0));
    nk_arena_deinit(&arena);
}

Test(base_arena, allocates_blocks_larger_than_a_chunk)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64, 0);
    char *block = nk_arena_alloc(&arena, 100000);
    memset(block, 1, 100000);
    cr_expect_geq(arena.total_bytes, 100000);
    nk_arena_deinit(&arena);
}

Test(base_arena, try_enforces_the_limit)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 1024);
    cr_expect_not_null(nk_arena_try(&arena, 1000));
    cr_expect_null(nk_arena_try(&arena, 17), "1008 + 32 exceeds the limit");
    cr_expect_not_null(nk_arena_try(&arena, 16), "1008 + 16 equals the limit");
    cr_expect_null(nk_arena_try(&arena, 0));
    cr_expect_eq(arena.used_bytes, 1024);
    nk_arena_deinit(&arena);
}

Test(base_arena, rejects_overflowing_sizes)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 0);
    cr_expect_null(nk_arena_try(&arena, SIZE_MAX));
    cr_expect_null(nk_arena_try(&arena, SIZE_MAX / 2));
    nk_arena_deinit(&arena);
}

Test(base_arena, reset_retains_only_the_first_chunk)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 4096);

    /* Resetting an unused arena does nothing. */
    nk_arena_reset(&arena);
    void *first = nk_arena_alloc(&arena, 100);
    for (int i = 0; i < 20; i++) {
        (void)nk_arena_alloc(&arena, 100);
    }
    cr_expect_gt(arena.total_bytes, 256);
    nk_arena_reset(&arena);
    cr_expect_eq(arena.total_bytes, 256);
    cr_expect_eq(arena.used_bytes, 0);
    cr_expect_eq(nk_arena_alloc(&arena, 100), first);
    nk_arena_deinit(&arena);
}

Test(base_arena, alloc_aborts_beyond_the_limit, .signal = SIGABRT)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 256, 64);
    (void)nk_arena_alloc(&arena, 65);
}
