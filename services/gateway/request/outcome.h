#pragma once

/* Groups errors into the values of the "status" label. All functions are thread-safe. */

#include "common/base/err.h"

/* The numbers are part of usage.proto, so they must not change. */
enum gateway_outcome {
    GATEWAY_OUTCOME_SUCCESS,
    GATEWAY_OUTCOME_INVALID,
    /* An if_match precondition failed. */
    GATEWAY_OUTCOME_CONFLICT,
    /* No leader was available, and nothing was proposed. */
    GATEWAY_OUTCOME_NOT_LEADER,
    /* The shard has no quorum, is quarantined, or is closed for a restore. */
    GATEWAY_OUTCOME_UNAVAILABLE,
    GATEWAY_OUTCOME_TIMEOUT,
    GATEWAY_OUTCOME_OVERLOADED,
    GATEWAY_OUTCOME_DISK_FULL,
    GATEWAY_OUTCOME_CANCELLED,
    GATEWAY_OUTCOME_DENIED,
    /* An internal error occurred. */
    GATEWAY_OUTCOME_ERROR,
    GATEWAY_OUTCOME_COUNT,
};

enum gateway_outcome gateway_outcome_of(enum nk_err err);

/* Returns the value of the label as a static string. */
const char *gateway_outcome_name(enum gateway_outcome outcome);
