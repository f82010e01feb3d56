/* Tests how a pool is divided among users. */

#include <criterion/criterion.h>

#include "common/base/share.h"

static struct nk_shares shares;
static size_t used;

static void set_up(void)
{
    nk_shares_init(&shares, NK_SHARE_ITEMS);
}

static void tear_down(void)
{
    nk_shares_deinit(&shares);
}

TestSuite(share, .init = set_up, .fini = tear_down);

static nk_share_user user_of(size_t number, bool is_admin)
{
    return nk_share_user_of(nk_bytes_of(&number, sizeof number), is_admin);
}

/* Takes as many items as the user may, and returns their number. */
static size_t fill(nk_share_user user, size_t capacity)
{
    size_t before = used;
    while (nk_shares_allow(&shares, user, 1, used, capacity)) {
        nk_shares_add(&shares, user, 1);
        used++;
    }
    return used - before;
}

Test(share, a_cluster_without_users_keeps_the_whole_pool)
{
    cr_expect_eq(fill(NK_SHARE_NONE, 1024), 1024);
    cr_expect_eq(nk_shares_user_count(&shares), 0);
}

Test(share, each_further_user_gets_half_of_the_remaining_reserve)
{
    cr_expect_eq(fill(user_of(1, false), 1024), 960);
    cr_expect_eq(fill(user_of(2, false), 1024), 24);
    cr_expect_eq(fill(user_of(3, false), 1024), 12);
    nk_shares_remove(&shares, user_of(3, false), 12);
    cr_expect_eq(nk_shares_user_count(&shares), 2);
}

Test(share, any_number_of_users_leave_space_for_an_administrator)
{
    for (size_t number = 0; number < 100; number++) {
        (void)fill(user_of(number, false), 16);
    }
    cr_expect_eq(fill(user_of(0, true), 16), 1);
}

Test(share, an_administrator_leaves_space_for_other_users)
{
    cr_expect_eq(fill(user_of(1, true), 64), 60);
    cr_expect_gt(fill(user_of(2, false), 64), 0);
}

Test(share, an_empty_pool_grants_its_whole_capacity)
{
    cr_expect(nk_shares_allow(&shares, user_of(1, false), 64, 0, 64));
    cr_expect_not(nk_shares_allow(&shares, user_of(1, false), 65, 0, 64));
}
