#include "services/gateway/grpc/batch.h"

#include <string.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/request/status.h"

static grpc_op *add_op(struct frontend_batch *batch, grpc_op_type type)
{
    NK_ASSERT(batch->count < NK_COUNT_OF(batch->ops));
    grpc_op *op = memset(&batch->ops[batch->count++], 0, sizeof *op);
    op->op = type;
    return op;
}

void frontend_batch_send_metadata(struct frontend_batch *batch, grpc_metadata *entry)
{
    grpc_op *op = add_op(batch, GRPC_OP_SEND_INITIAL_METADATA);
    op->data.send_initial_metadata.count = entry != NULL ? 1 : 0;
    op->data.send_initial_metadata.metadata = entry;
}

void frontend_batch_send_message(struct frontend_batch *batch, grpc_byte_buffer *message,
                                 uint32_t flags)
{
    grpc_op *op = add_op(batch, GRPC_OP_SEND_MESSAGE);
    op->flags = flags;
    op->data.send_message.send_message = message;
}

void frontend_batch_send_status(struct frontend_batch *batch, enum nk_err err, grpc_slice *details,
                                grpc_metadata *trailer)
{
    grpc_op *op = add_op(batch, GRPC_OP_SEND_STATUS_FROM_SERVER);
    op->data.send_status_from_server.status = (grpc_status_code)gateway_status_of(err)->grpc;
    op->data.send_status_from_server.status_details = details;
    op->data.send_status_from_server.trailing_metadata_count = trailer != NULL ? 1 : 0;
    op->data.send_status_from_server.trailing_metadata = trailer;
}

void frontend_batch_receive_close(struct frontend_batch *batch, int *out_canceled)
{
    add_op(batch, GRPC_OP_RECV_CLOSE_ON_SERVER)->data.recv_close_on_server.cancelled = out_canceled;
}

void frontend_batch_start(const struct frontend_batch *batch, grpc_call *call,
                          struct frontend_tag *tag)
{
    grpc_call_error error = grpc_call_start_batch(call, batch->ops, batch->count, tag, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
}

void frontend_receive_message(grpc_call *call, grpc_byte_buffer **out_message,
                              struct frontend_tag *tag)
{
    struct frontend_batch batch = {0};
    add_op(&batch, GRPC_OP_RECV_MESSAGE)->data.recv_message.recv_message = out_message;
    frontend_batch_start(&batch, call, tag);
}

void frontend_receive_close(grpc_call *call, int *out_canceled, struct frontend_tag *tag)
{
    struct frontend_batch batch = {0};
    frontend_batch_receive_close(&batch, out_canceled);
    frontend_batch_start(&batch, call, tag);
}
