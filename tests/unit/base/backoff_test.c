#include <criterion/criterion.h>

#include "common/base/backoff.h"

TestSuite(base_backoff, .timeout = 5);

Test(base_backoff, doubles_up_to_the_cap)
{
    static const uint64_t expected[] = {100, 200, 400, 800, 801, 801};
    for (uint64_t attempt = 0; attempt < 6; attempt++) {
        cr_expect_eq(nk_backoff(100, 801, attempt), expected[attempt]);
    }
    cr_expect_eq(nk_backoff(100, 50, 0), 50);
}

Test(base_backoff, does_not_overflow)
{
    cr_expect_eq(nk_backoff(1, UINT64_MAX, 63), (uint64_t)1 << 63);
    cr_expect_eq(nk_backoff(2, UINT64_MAX, 63), UINT64_MAX);
    cr_expect_eq(nk_backoff(100, 5000, 64), 5000);
    cr_expect_eq(nk_backoff(100, 5000, UINT64_MAX), 5000);
}

Test(base_backoff, jitter_covers_the_upper_half_of_the_delay)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    uint64_t lowest = UINT64_MAX;
    uint64_t highest = 0;
    for (int i = 0; i < 1000; i++) {
        uint64_t delay = nk_backoff_jittered(5, 100, 2, &prng);
        lowest = delay < lowest ? delay : lowest;
        highest = delay > highest ? delay : highest;
    }
    cr_expect_eq(lowest, 10);
    cr_expect_eq(highest, 20);
}
