/* Tests the retry policy. A request must never take effect twice, and a write that may have been
 * applied must never be reported as not applied. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/routing/retry.h"

TestSuite(gateway_retry, .timeout = 10);

Test(gateway_retry, classifies_responses_as_final_or_retryable)
{
    static const struct {
        enum nk_err err;

        /* The expected verdicts for a first attempt and for an attempt that follows a lost one. */
        enum gateway_verdict first;
        enum gateway_verdict after_loss;
    } cases[] = {
        {NK_OK, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_CONFLICT, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_EXISTS, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_INVALID, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_TOO_LARGE, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_IO, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {(enum nk_err)77, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_RESPOND},
        {NK_NOT_LEADER, GATEWAY_VERDICT_RETRY, GATEWAY_VERDICT_RETRY},
        {NK_UNAVAILABLE, GATEWAY_VERDICT_RETRY, GATEWAY_VERDICT_RETRY},
        /* A retry is safe, because the request has an idempotency key. */
        {NK_TIMEOUT, GATEWAY_VERDICT_RETRY, GATEWAY_VERDICT_RETRY},
        {NK_BUSY, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
        {NK_NO_SPACE, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
        {NK_NO_QUORUM, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
        {NK_EXPIRED, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
        {NK_CANCELLED, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
        {NK_QUARANTINED, GATEWAY_VERDICT_RESPOND, GATEWAY_VERDICT_UNKNOWN},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gateway_history history = {
            .op = GATEWAY_OP_PUT, .has_idempotency_key = true, .only_replica = true};
        cr_expect_eq(gateway_verdict_for_response(&history, cases[i].err), cases[i].first,
                     "case %zu", i);
        history.maybe_done = true;
        cr_expect_eq(gateway_verdict_for_response(&history, cases[i].err), cases[i].after_loss,
                     "case %zu", i);
    }
}

Test(gateway_retry, a_lost_write_without_idempotency_key_is_never_repeated)
{
    static const struct {
        enum gateway_op op;
        bool key;
        enum gateway_verdict verdict;
    } cases[] = {
        {GATEWAY_OP_PUT, false, GATEWAY_VERDICT_UNKNOWN},
        {GATEWAY_OP_DELETE, false, GATEWAY_VERDICT_UNKNOWN},
        {GATEWAY_OP_PUT, true, GATEWAY_VERDICT_RETRY},
        {GATEWAY_OP_DELETE, true, GATEWAY_VERDICT_RETRY},
        {GATEWAY_OP_GET, false, GATEWAY_VERDICT_RETRY},
        {GATEWAY_OP_PROBE, false, GATEWAY_VERDICT_RETRY},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gateway_history history = {.op = cases[i].op, .has_idempotency_key = cases[i].key};
        cr_expect_eq(gateway_verdict_lost(&history), cases[i].verdict, "case %zu", i);
        enum gateway_verdict unsure = gateway_verdict_for_response(&history, NK_TIMEOUT);
        cr_expect_eq(unsure == GATEWAY_VERDICT_RETRY, cases[i].verdict == GATEWAY_VERDICT_RETRY);
    }
}

Test(gateway_retry, skips_a_quarantined_replica_if_others_exist)
{
    struct gateway_history history = {.op = GATEWAY_OP_PUT};
    cr_expect_eq(gateway_verdict_for_response(&history, NK_QUARANTINED), GATEWAY_VERDICT_RETRY);
    history.only_replica = true;
    cr_expect_eq(gateway_verdict_for_response(&history, NK_QUARANTINED), GATEWAY_VERDICT_RESPOND);
}

Test(gateway_retry, expired_write_with_unknown_outcome_is_a_timeout)
{
    static const struct {
        enum gateway_op op;
        bool maybe_done;
        bool outstanding;
        bool has_leader;
        enum nk_err err;
    } cases[] = {
        {GATEWAY_OP_PUT, false, true, true, NK_TIMEOUT},
        {GATEWAY_OP_PUT, false, true, false, NK_TIMEOUT},
        {GATEWAY_OP_DELETE, true, false, true, NK_TIMEOUT},
        {GATEWAY_OP_DELETE, true, false, false, NK_TIMEOUT},
        {GATEWAY_OP_PUT, false, false, true, NK_EXPIRED},
        {GATEWAY_OP_PUT, false, false, false, NK_NOT_LEADER},
        {GATEWAY_OP_GET, false, true, true, NK_EXPIRED},
        {GATEWAY_OP_GET, false, true, false, NK_EXPIRED},
        {GATEWAY_OP_GET, false, false, true, NK_EXPIRED},
        {GATEWAY_OP_GET, false, false, false, NK_NOT_LEADER},
        {GATEWAY_OP_PROBE, false, false, false, NK_NOT_LEADER},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gateway_history history = {.op = cases[i].op, .maybe_done = cases[i].maybe_done};
        struct gateway_shard_availability outlook = {.has_leader = cases[i].has_leader,
                                                     .has_quorum = true};
        cr_expect_eq(gateway_expired_err(&history, cases[i].outstanding, &outlook), cases[i].err,
                     "case %zu", i);
        outlook.has_quorum = false;
        cr_expect_eq(gateway_expired_err(&history, cases[i].outstanding, &outlook),
                     cases[i].err == NK_NOT_LEADER ? NK_NO_QUORUM : cases[i].err, "case %zu", i);
    }
}
