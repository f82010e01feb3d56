#include "services/gateway/routing/retry.h"

#include "common/base/injected_bug.h"

static bool is_write(enum gateway_op op)
{
    return gateway_operation_of(op)->retry == GATEWAY_RETRY_NEEDS_KEY;
}

enum gateway_verdict gateway_verdict_for_response(const struct gateway_history *history,
                                                  enum nk_err err)
{
    switch (err) {
    case NK_NOT_LEADER:
    case NK_UNAVAILABLE:
        /* These errors guarantee that the attempt will never take effect. */
        return GATEWAY_VERDICT_RETRY;

    /* A deposed leader cannot determine whether its write was committed. */
    case NK_TIMEOUT:
        return gateway_verdict_lost(history) == GATEWAY_VERDICT_RETRY ? GATEWAY_VERDICT_RETRY
                                                                      : GATEWAY_VERDICT_RESPOND;
    case NK_QUARANTINED:
        if (!history->only_replica) {
            /* Another replica may have an intact copy. */
            return GATEWAY_VERDICT_RETRY;
        }
        break;
    case NK_BUSY:
    case NK_NO_SPACE:
    case NK_NO_QUORUM:
    case NK_RESTORING:
    case NK_EXPIRED:
    case NK_CANCELLED:
        break;
    default:
        return GATEWAY_VERDICT_RESPOND;
    }
    /* This attempt had no effect, but an earlier attempt whose reply was lost may have been
     * applied. */
    return history->maybe_done ? GATEWAY_VERDICT_UNKNOWN : GATEWAY_VERDICT_RESPOND;
}

enum gateway_verdict gateway_verdict_lost(const struct gateway_history *history)
{
    if (!is_write(history->op) || history->has_idempotency_key ||
        NK_BUG_INJECTED(retry_not_idempotent)) {
        return GATEWAY_VERDICT_RETRY;
    }
    return GATEWAY_VERDICT_UNKNOWN;
}

enum nk_err gateway_expired_err(const struct gateway_history *history, bool outstanding,
                                const struct gateway_shard_availability *outlook)
{
    if (is_write(history->op) && (outstanding || history->maybe_done)) {
        return NK_TIMEOUT;
    }
    if (outstanding || outlook->has_leader) {
        return NK_EXPIRED;
    }
    return outlook->has_quorum ? NK_NOT_LEADER : NK_NO_QUORUM;
}
