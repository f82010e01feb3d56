/* Tests the limit on the request rate of a user. */

#include <criterion/criterion.h>

#include "services/gateway/request/rate_limit.h"

static struct rate_limit limit;

static void set_up(void)
{
    rate_limit_init(&limit, 100);
}

static void tear_down(void)
{
    rate_limit_deinit(&limit);
}

TestSuite(gateway_rate_limit, .init = set_up, .fini = tear_down);

static size_t count_admitted(nk_user_id user, uint64_t now_us)
{
    size_t count = 0;
    while (rate_limit_charge(&limit, user, 1, now_us)) {
        count++;
    }
    return count;
}

Test(gateway_rate_limit, each_user_has_a_burst_of_one_second)
{
    cr_expect_eq(count_admitted(2, 0), 100);
    cr_expect_eq(count_admitted(3, 0), 100);
    cr_expect_eq(count_admitted(2, NK_US_PER_SEC / 2), 50);
    cr_expect_eq(count_admitted(2, 60 * NK_US_PER_SEC), 100);
}

Test(gateway_rate_limit, a_large_batch_delays_the_following_requests)
{
    cr_expect(rate_limit_charge(&limit, 2, 1000, 0));
    cr_expect_eq(count_admitted(2, 9 * NK_US_PER_SEC), 0);
    cr_expect_eq(count_admitted(2, 10 * NK_US_PER_SEC), 100);
}
