#include "common/base/attempts.h"

#include <criterion/criterion.h>

static struct nk_attempts attempts;

Test(attempts, rejects_only_an_attempt_that_follows_a_later_one)
{
    cr_expect(nk_attempts_admit(&attempts, 7, 0));
    cr_expect(nk_attempts_admit(&attempts, 7, 2));
    cr_expect_not(nk_attempts_admit(&attempts, 7, 0));
    cr_expect_not(nk_attempts_admit(&attempts, 7, 1));
    cr_expect(nk_attempts_admit(&attempts, 7, 3));
    cr_expect_not(nk_attempts_admit(&attempts, 7, 2));
    cr_expect(nk_attempts_admit(&attempts, 8, 0));
    cr_expect(nk_attempts_admit(&attempts, 0, 1));
    cr_expect(nk_attempts_admit(&attempts, 0, 0));
}

Test(attempts, only_retried_calls_displace_a_call)
{
    cr_assert(nk_attempts_admit(&attempts, UINT64_MAX, 1));
    for (uint64_t token = 1; token < NK_ATTEMPTS_CALLS_MAX; token++) {
        cr_assert(nk_attempts_admit(&attempts, token, 1));
        cr_assert(nk_attempts_admit(&attempts, token << 32, 0));
    }
    cr_expect_not(nk_attempts_admit(&attempts, UINT64_MAX, 0));
    cr_expect(nk_attempts_admit(&attempts, NK_ATTEMPTS_CALLS_MAX, 1));
    cr_expect(nk_attempts_admit(&attempts, UINT64_MAX, 0));
}
