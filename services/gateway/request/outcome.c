#include "services/gateway/request/outcome.h"

static const char *const outcomes[GATEWAY_OUTCOME_COUNT] = {
    "success",    "invalid",   "conflict",  "not_leader", "unavailable", "timeout",
    "overloaded", "disk_full", "cancelled", "denied",     "error",
};

const char *gateway_outcome_name(enum gateway_outcome outcome)
{
    return outcomes[outcome];
}

enum gateway_outcome gateway_outcome_of(enum nk_err err)
{
    switch (err) {
    case NK_OK:
        return GATEWAY_OUTCOME_SUCCESS;
    case NK_INVALID:
    case NK_TOO_LARGE:
    case NK_RESPONSE_FULL:
    case NK_RETRY_WINDOW:
    case NK_UNSUPPORTED:
        return GATEWAY_OUTCOME_INVALID;
    case NK_CONFLICT:
    case NK_UNCLASSIFIED:
    case NK_NOT_FOUND:
    case NK_EXISTS:
    case NK_OUT_OF_RANGE:
        return GATEWAY_OUTCOME_CONFLICT;
    case NK_NOT_LEADER:
    case NK_UNAVAILABLE:
        return GATEWAY_OUTCOME_NOT_LEADER;
    case NK_NO_QUORUM:
    case NK_QUARANTINED:
    case NK_RESTORING:
    case NK_AWAITING_RESTORE:
        return GATEWAY_OUTCOME_UNAVAILABLE;
    case NK_TIMEOUT:
    case NK_EXPIRED:
        return GATEWAY_OUTCOME_TIMEOUT;
    case NK_BUSY:
        return GATEWAY_OUTCOME_OVERLOADED;
    case NK_NO_SPACE:
        return GATEWAY_OUTCOME_DISK_FULL;
    case NK_CANCELLED:
        return GATEWAY_OUTCOME_CANCELLED;
    case NK_UNAUTHENTICATED:
    case NK_DENIED:
        return GATEWAY_OUTCOME_DENIED;
    default:
        return GATEWAY_OUTCOME_ERROR;
    }
}
