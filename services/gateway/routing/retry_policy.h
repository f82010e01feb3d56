#pragma once

/* Decides whether to retry a request. A write must never be applied twice, and a write that may
 * have been applied must never be reported as failed. These functions have no side effects. */

#include "services/gateway/request/request.h"

enum gateway_retry_decision {
    /* Return the shardhost's response to the client. */
    GATEWAY_DECISION_RESPOND,
    /* Retry, because the attempt had no effect or the request is idempotent. */
    GATEWAY_DECISION_RETRY,
    /* Return NK_TIMEOUT, because the write may have been applied. */
    GATEWAY_DECISION_UNKNOWN,
};

/* The retry state of a request, excluding the result of its last attempt. */
struct gateway_retry_state {
    enum gateway_op op;
    bool has_idempotency_key;

    /* Set if the outcome of an earlier attempt of this write is unknown. */
    bool outcome_unknown;

    /* Set if the shard has at most one known replica. */
    bool only_replica;
};

/* The state of a shard when a request's deadline passes. */
struct gateway_shard_availability {
    /* Set if the leader is reachable and has not rejected the request. */
    bool has_leader;

    /* Set if a majority of the replicas are reachable. */
    bool has_quorum;
};

/* Returns the action to take after the shardhost responded with `err`. */
enum gateway_retry_decision
gateway_decide_after_response(const struct gateway_retry_state *retry_state, enum nk_err err);

/* Returns the action to take when no response is expected, because the shardhost timed out or
 * restarted, or a frame was lost. */
enum gateway_retry_decision
gateway_decide_after_loss(const struct gateway_retry_state *retry_state);

/* Returns the error for a request whose deadline has passed. `outstanding` is true if a shardhost
 * is still processing the request. */
enum nk_err gateway_expired_err(const struct gateway_retry_state *retry_state, bool outstanding,
                                const struct gateway_shard_availability *availability);
