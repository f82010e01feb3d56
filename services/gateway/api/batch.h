#pragma once

/* Implements GATEWAY_OP_BATCH (Kv.Batch).
 *
 * Each operation of a batch is validated and authorized like the corresponding single call, and is
 * then submitted to the dispatcher as an internal request. The dispatcher completes every request
 * by its deadline, so an unavailable shard fails only its own operations. The batch responds when
 * the last operation has completed.
 *
 * All functions must be called on the event loop thread. */

#include "services/gateway/routing/dispatcher.h"

struct gateway_batches;

struct gateway_batches_options {
    /* These pointers are borrowed until gateway_batches_close. If the authorizer is NULL, every
     * operation is allowed. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    struct gateway_limits limits;

    /* Called with the status of each operation, for the metrics. */
    void (*operation_completed)(void *ctx, enum gateway_op op, enum nk_err err);

    /* Called exactly once for each batch that is not canceled. It must not call into the
     * dispatcher. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void gateway_batches_open(const struct gateway_batches_options *options,
                          struct gateway_batches **out_batches);

/* Releases the module. No batch may be in progress; gateway_dispatcher_abort_all completes them. */
void gateway_batches_close(struct gateway_batches **batches);

/* Starts a batch, which may complete before this function returns. The batch fails as a whole,
 * without executing any operation, if the caller is not authenticated, the batch does not fit into
 * the budget, or the request is malformed or too large, contains a check, or writes a key that
 * another of its operations uses. */
void gateway_batches_accept(struct gateway_batches *batches, struct gateway_request *request,
                            uint64_t now_us);

/* Drops a canceled batch and cancels its remaining operations, unless it has already completed. */
void gateway_batches_cancel(struct gateway_batches *batches, struct gateway_request *request);
