#include "services/gateway/routing/retry_policy.h"

#include "common/base/injected_bug.h"

static bool is_write(enum gateway_op op)
{
    return gateway_operation_of(op)->retry == GATEWAY_RETRY_NEEDS_KEY;
}

enum gateway_retry_decision
gateway_decide_after_response(const struct gateway_retry_state *retry_state, enum nk_err err)
{
    switch (err) {
    case NK_NOT_LEADER:
    case NK_UNAVAILABLE:
        /* These errors guarantee that the attempt will never take effect. */
        return GATEWAY_DECISION_RETRY;

    /* A deposed leader cannot determine whether its write was committed. */
    case NK_TIMEOUT:
        return gateway_decide_after_loss(retry_state) == GATEWAY_DECISION_RETRY
                   ? GATEWAY_DECISION_RETRY
                   : GATEWAY_DECISION_RESPOND;
    case NK_QUARANTINED:
        if (!retry_state->only_replica) {
            /* Another replica may have an intact copy. */
            return GATEWAY_DECISION_RETRY;
        }
        break;
    case NK_BUSY:
    case NK_NO_SPACE:
    case NK_NO_QUORUM:
    case NK_RESTORING:
    case NK_AWAITING_RESTORE:
    case NK_RETRY_WINDOW:
    case NK_EXPIRED:
    case NK_CANCELLED:
        break;
    default:
        return GATEWAY_DECISION_RESPOND;
    }
    /* This attempt had no effect, but an earlier attempt whose reply was lost may have been
     * applied. */
    return retry_state->outcome_unknown ? GATEWAY_DECISION_UNKNOWN : GATEWAY_DECISION_RESPOND;
}

enum gateway_retry_decision gateway_decide_after_loss(const struct gateway_retry_state *retry_state)
{
    if (!is_write(retry_state->op) || retry_state->has_idempotency_key ||
        NK_BUG_INJECTED(retry_not_idempotent)) {
        return GATEWAY_DECISION_RETRY;
    }
    return GATEWAY_DECISION_UNKNOWN;
}

enum nk_err gateway_expired_err(const struct gateway_retry_state *retry_state, bool outstanding,
                                const struct gateway_shard_availability *availability)
{
    if (is_write(retry_state->op) && (outstanding || retry_state->outcome_unknown)) {
        return NK_TIMEOUT;
    }
    if (outstanding || availability->has_leader) {
        return NK_EXPIRED;
    }
    return availability->has_quorum ? NK_NOT_LEADER : NK_NO_QUORUM;
}
