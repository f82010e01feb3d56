#pragma once

/* Builds and starts batches of gRPC operations. A zeroed batch is empty. Unless stated otherwise, a
 * pointer argument must remain valid until the batch's completion event. */

#include "services/gateway/grpc/internal.h"

struct frontend_batch {
    grpc_op ops[4];
    size_t count;
};

/* Adds the initial metadata, which consists of one entry, or is empty if `entry` is NULL. */
void frontend_batch_send_metadata(struct frontend_batch *batch, grpc_metadata *entry);

void frontend_batch_send_message(struct frontend_batch *batch, grpc_byte_buffer *message,
                                 uint32_t flags);

/* Adds the final status for `err`. `details` and `trailer` may be NULL. `details` must remain valid
 * only until the batch has started, because gRPC takes its own reference. */
void frontend_batch_send_status(struct frontend_batch *batch, enum nk_err err, grpc_slice *details,
                                grpc_metadata *trailer);

/* Delays the completion event until the call has closed. gRPC sets *out_canceled to a nonzero value
 * if the call was canceled. */
void frontend_batch_receive_close(struct frontend_batch *batch, int *out_canceled);

/* Starts the batch and asserts that gRPC accepts it. */
void frontend_batch_start(const struct frontend_batch *batch, grpc_call *call,
                          struct frontend_tag *tag);

/* Starts a batch that receives one message. *out_message is NULL if no message arrives. */
void frontend_receive_message(grpc_call *call, grpc_byte_buffer **out_message,
                              struct frontend_tag *tag);

/* Starts a batch that completes when the call has closed. */
void frontend_receive_close(grpc_call *call, int *out_canceled, struct frontend_tag *tag);
