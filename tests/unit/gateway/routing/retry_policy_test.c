/* Tests the retry policy. A request must never take effect twice, and a write that may have been
 * applied must never be reported as not applied. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/routing/retry_policy.h"

TestSuite(gateway_retry, .timeout = 10);

Test(gateway_retry, classifies_responses_as_final_or_retryable)
{
    static const struct {
        enum nk_err err;

        /* The expected decisions for a first attempt, and for a retry after an attempt with an
         * unknown outcome. */
        enum gateway_retry_decision first;
        enum gateway_retry_decision after_loss;
    } cases[] = {
        {NK_OK, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_CONFLICT, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_EXISTS, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_INVALID, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_TOO_LARGE, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_IO, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {(enum nk_err)77, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_RESPOND},
        {NK_NOT_LEADER, GATEWAY_DECISION_RETRY, GATEWAY_DECISION_RETRY},
        {NK_UNAVAILABLE, GATEWAY_DECISION_RETRY, GATEWAY_DECISION_RETRY},
        /* A retry is safe, because the request has an idempotency key. */
        {NK_TIMEOUT, GATEWAY_DECISION_RETRY, GATEWAY_DECISION_RETRY},
        {NK_BUSY, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
        {NK_NO_SPACE, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
        {NK_NO_QUORUM, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
        {NK_EXPIRED, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
        {NK_CANCELLED, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
        {NK_QUARANTINED, GATEWAY_DECISION_RESPOND, GATEWAY_DECISION_UNKNOWN},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gateway_retry_state retry_state = {
            .op = GATEWAY_OP_PUT, .has_idempotency_key = true, .only_replica = true};
        cr_expect_eq(gateway_decide_after_response(&retry_state, cases[i].err), cases[i].first,
                     "case %zu", i);
        retry_state.outcome_unknown = true;
        cr_expect_eq(gateway_decide_after_response(&retry_state, cases[i].err), cases[i].after_loss,
                     "case %zu", i);
    }
}

Test(gateway_retry, never_retries_a_lost_write_without_idempotency_key)
{
    static const struct {
        enum gateway_op op;
        bool key;
        enum gateway_retry_decision decision;
    } cases[] = {
        {GATEWAY_OP_PUT, false, GATEWAY_DECISION_UNKNOWN},
        {GATEWAY_OP_DELETE, false, GATEWAY_DECISION_UNKNOWN},
        {GATEWAY_OP_INCREMENT, false, GATEWAY_DECISION_UNKNOWN},
        {GATEWAY_OP_TXN, false, GATEWAY_DECISION_UNKNOWN},
        {GATEWAY_OP_INCREMENT, true, GATEWAY_DECISION_RETRY},
        {GATEWAY_OP_PUT, true, GATEWAY_DECISION_RETRY},
        {GATEWAY_OP_DELETE, true, GATEWAY_DECISION_RETRY},
        {GATEWAY_OP_GET, false, GATEWAY_DECISION_RETRY},
        {GATEWAY_OP_PROBE, false, GATEWAY_DECISION_RETRY},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gateway_retry_state retry_state = {.op = cases[i].op,
                                                  .has_idempotency_key = cases[i].key};
        cr_expect_eq(gateway_decide_after_loss(&retry_state), cases[i].decision, "case %zu", i);
        enum gateway_retry_decision after_loss =
            gateway_decide_after_response(&retry_state, NK_TIMEOUT);
        cr_expect_eq(after_loss == GATEWAY_DECISION_RETRY,
                     cases[i].decision == GATEWAY_DECISION_RETRY);
    }
}

Test(gateway_retry, skips_a_quarantined_replica_if_others_exist)
{
    struct gateway_retry_state retry_state = {.op = GATEWAY_OP_PUT};
    cr_expect_eq(gateway_decide_after_response(&retry_state, NK_QUARANTINED),
                 GATEWAY_DECISION_RETRY);
    retry_state.only_replica = true;
    cr_expect_eq(gateway_decide_after_response(&retry_state, NK_QUARANTINED),
                 GATEWAY_DECISION_RESPOND);
}

Test(gateway_retry, expired_write_with_unknown_outcome_is_a_timeout)
{
    static const struct {
        enum gateway_op op;
        bool outcome_unknown;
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
        struct gateway_retry_state retry_state = {.op = cases[i].op,
                                                  .outcome_unknown = cases[i].outcome_unknown};
        struct gateway_shard_availability availability = {.has_leader = cases[i].has_leader,
                                                          .has_quorum = true};
        cr_expect_eq(gateway_expired_err(&retry_state, cases[i].outstanding, &availability),
                     cases[i].err, "case %zu", i);
        availability.has_quorum = false;
        cr_expect_eq(gateway_expired_err(&retry_state, cases[i].outstanding, &availability),
                     cases[i].err == NK_NOT_LEADER ? NK_NO_QUORUM : cases[i].err, "case %zu", i);
    }
}
