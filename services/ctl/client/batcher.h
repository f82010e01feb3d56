#pragma once

/* Executes a sequence of gets, or of puts and deletes, as pipelined Batch calls.
 *
 * Operations that fail transiently are retried until the client's timeout expires or the retry
 * window of a write ends. Each write has an idempotency key, so it is applied at most once. Writes
 * of the same key take effect in the order in which they were added. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/ctl/client/client.h"

struct ctl_batcher;

/* The final result of an operation. The pointers are valid during the callback. */
struct ctl_op_outcome {
    /* The value that was passed to ctl_batcher_add. */
    uint64_t tag;
    struct nk_bytes key;
    enum client_result result;

    /* The server's result if `result` is CLIENT_OK, and the error message otherwise. */
    const Norikv__V1__OpResult *response;
    const char *message;

    /* Set if an earlier attempt of a write had an unknown outcome. */
    bool was_repeated;
};

/* Receives exactly one outcome for each accepted operation, in the order of the operations. It is
 * called from ctl_batcher_add and ctl_batcher_close. */
typedef void ctl_op_done_fn(void *ctx, const struct ctl_op_outcome *outcome);

/* The batcher does not use the client's arena. */
struct ctl_batcher *ctl_batcher_open(const struct client *client, ctl_op_done_fn *done, void *ctx);

/* Sends writes without idempotency keys, so that they leave no idempotency records. A retried write
 * may then be applied twice or out of order, unless it is conditional. */
void ctl_batcher_omit_idempotency_keys(struct ctl_batcher *batcher);

/* Stops retrying once ctl_is_interrupted returns true. The batches in flight are still awaited. */
void ctl_batcher_stop_on_interrupt(struct ctl_batcher *batcher);

/* Queues a copy of `op`, and blocks while the pipeline is full. Once a write has failed for a
 * reason other than its condition, the batcher sends no further writes, and this function returns
 * false without accepting the operation.
 *
 * If a queued put has not been sent when another put of the same key is added, only the later put
 * is sent, and its outcome is reported for both. */
bool ctl_batcher_add(struct ctl_batcher *batcher, const Norikv__V1__Op *op, uint64_t tag);

/* Completes the batches that have been sent. Call it before a long pause, during which the retry
 * windows of their writes would end. */
void ctl_batcher_wait(struct ctl_batcher *batcher);

/* Completes all accepted operations, frees the batcher and sets *batcher to NULL. */
void ctl_batcher_close(struct ctl_batcher **batcher);
