#include "common/base/attempts.h"

#include <criterion/criterion.h>

#define RECEIVER 7
#define TERM     3

static struct nk_attempts attempts;
static uint64_t now_us;

static uint64_t request_nonce(void)
{
    uint64_t nonce = 0;
    cr_assert_not(
        nk_attempts_admit(&attempts, RECEIVER, TERM, now_us, (struct nk_attempt){}, &nonce));
    cr_assert_neq(nonce, 0);
    return nonce;
}

static bool admit(uint64_t receiver, uint64_t term, uint64_t nonce, uint32_t number)
{
    uint64_t unused;
    return nk_attempts_admit(&attempts, receiver, term, now_us, (struct nk_attempt){nonce, number},
                             &unused);
}

Test(attempts, rejects_an_attempt_that_follows_its_retry)
{
    uint64_t nonce = request_nonce();
    cr_expect(admit(RECEIVER, TERM, nonce, 2));
    cr_expect_not(admit(RECEIVER, TERM, nonce, 1));
    cr_expect(admit(RECEIVER, TERM, nonce, 3));
}

Test(attempts, rejects_an_attempt_that_follows_a_later_call)
{
    uint64_t earlier = request_nonce();
    cr_expect(admit(RECEIVER, TERM, request_nonce(), 1));
    cr_expect_not(admit(RECEIVER, TERM, earlier, 5));
}

Test(attempts, admits_concurrent_calls_in_the_order_of_their_nonces)
{
    uint64_t first = request_nonce();
    uint64_t second = request_nonce();
    cr_expect(admit(RECEIVER, TERM, first, 4));
    cr_expect(admit(RECEIVER, TERM, second, 1));
}

Test(attempts, rejects_the_nonce_of_another_receiver_or_term)
{
    uint64_t nonce = request_nonce();
    cr_expect_not(admit(RECEIVER + 1, TERM, nonce, 1));
    cr_expect_not(admit(RECEIVER, TERM + 1, nonce, 1));
    cr_expect(admit(RECEIVER, TERM, nonce, 1));
}

/* Returns the new nonce of a caller whose first one has been overtaken. */
static uint64_t get_overtaken(void)
{
    uint64_t nonce = request_nonce();
    cr_assert(admit(RECEIVER, TERM, request_nonce(), 1));
    cr_assert_not(nk_attempts_admit(&attempts, RECEIVER, TERM, now_us,
                                    (struct nk_attempt){nonce, 1}, &nonce));
    return nonce;
}

Test(attempts, a_caller_is_overtaken_only_once)
{
    uint64_t distant = get_overtaken();
    uint64_t nearby = request_nonce();
    cr_expect_not(admit(RECEIVER, TERM, nearby, 1));
    cr_expect(admit(RECEIVER, TERM, distant, 2));
    cr_expect(admit(RECEIVER, TERM, nearby, 2));
}

Test(attempts, a_caller_that_does_not_return_loses_its_priority)
{
    uint64_t gone = get_overtaken();
    now_us += 1000000;
    cr_expect(admit(RECEIVER, TERM, request_nonce(), 1));
    cr_expect_not(admit(RECEIVER, TERM, gone, 2));
}
