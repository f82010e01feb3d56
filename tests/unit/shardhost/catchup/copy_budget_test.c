#include <criterion/criterion.h>

#include "services/shardhost/catchup/copy_budget.h"

Test(shardhost_copy_budget, admits_many_small_shards_but_few_large_ones)
{
    static const struct {
        uint32_t limit;
        uint64_t size_bytes;
        size_t admitted;
    } cases[] = {
        {8, 0, 256}, {8, 2 * NK_KIB, 256}, {8, NK_MIB, 128}, {8, NK_GIB, 8}, {1, NK_GIB, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        const struct nk_config config = {.placement.max_concurrent_copies = cases[i].limit};
        struct copy_budget budget = {0};
        uint64_t charge = 0;
        size_t admitted = 0;
        for (; copy_budget_admits(&budget, &config); admitted++) {
            charge = copy_budget_acquire(&budget, cases[i].size_bytes);
        }
        cr_expect_eq(admitted, cases[i].admitted);

        /* Releasing a charge twice frees the capacity for only one copy. */
        copy_budget_release(&budget, &charge);
        copy_budget_release(&budget, &charge);
        cr_expect(copy_budget_admits(&budget, &config));
        (void)copy_budget_acquire(&budget, cases[i].size_bytes);
        cr_expect_not(copy_budget_admits(&budget, &config));
    }
}

Test(shardhost_copy_budget, moves_wait_for_repairs_but_not_the_reverse)
{
    const struct nk_config config = {.placement.max_concurrent_copies = 1};
    struct copy_budget repairs = {0};
    struct copy_budget moves = {0};
    cr_expect_eq(copy_budget_select(&repairs, &moves, true, &config), &moves);
    uint64_t charge = copy_budget_acquire(&moves, NK_GIB);
    cr_expect_null(copy_budget_select(&repairs, &moves, true, &config));
    cr_expect_eq(copy_budget_select(&repairs, &moves, false, &config), &repairs);
    (void)copy_budget_acquire(&repairs, NK_GIB);
    copy_budget_release(&moves, &charge);
    cr_expect_null(copy_budget_select(&repairs, &moves, true, &config));
    cr_expect_null(copy_budget_select(&repairs, &moves, false, &config));
}
