/* Serves etcd's KV.RangeStream and Maintenance.Snapshot by submitting one request for each page
 * (etcd/range_stream.h and etcd/snapshot_stream.h).
 *
 * A page is requested only after gRPC has written the previous one, so a client that stops reading
 * holds one page. Each request borrows the charge of the call, as a unary request does, and
 * therefore waits for the memory of its response. */

#include "services/gateway/etcd/range_stream.h"

#include <grpc/byte_buffer.h>

#include "services/gateway/etcd/snapshot_stream.h"
#include "services/gateway/grpc/stream.h"

struct range_call {
    struct frontend_stream stream;

    /* The client's request. */
    grpc_slice message;

    /* The progress of the two methods. One of them remains zeroed. */
    struct etcd_range_cursor cursor;
    struct etcd_snapshot_stream snapshot;

    /* The current page. */
    struct frontend_task task;
    struct gateway_request request;
    grpc_byte_buffer *response;
};

/* Runs on the event loop thread, or on the worker during shutdown. */
static void complete_page(struct gateway_request *request)
{
    struct range_call *call = NK_CONTAINER_OF(request, struct range_call, request);

    /* A page of a snapshot may have nothing to send. */
    call->response = request->err == NK_OK && request->response.size > 0
                         ? frontend_move_to_buffer(request->response_buffer)
                         : nullptr;
    frontend_task_complete(&call->task);
}

static void send_page(struct frontend_task *task)
{
    struct range_call *call = NK_CONTAINER_OF(task, struct range_call, task);
    if (call->request.err != NK_OK) {
        if (call->request.err == NK_BUSY) {
            frontend_call_count_rejection(&call->stream.call);
        }
        frontend_stream_fail(&call->stream, call->request.err, call->request.text);
        return;
    }
    if (call->response != nullptr) {
        frontend_stream_send(&call->stream,
                             frontend_message_new(call->response, FRONTEND_MESSAGE_APPEND,
                                                  grpc_byte_buffer_length(call->response)));
    }
    if (call->cursor.is_complete || call->snapshot.is_complete) {
        frontend_stream_drain(&call->stream, NK_OK, "");
    }
}

static void request_page(struct frontend_stream *stream)
{
    struct range_call *call = NK_CONTAINER_OF(stream, struct range_call, stream);
    enum gateway_op op = stream->call.endpoint->method.op;
    call->task = (struct frontend_task){};
    call->request = (struct gateway_request){
        .op = op,
        .caller = stream->call.caller,
        .message = frontend_bytes_of(&call->message),
        .deadline_us = frontend_deadline_us(&stream->call),
        .done = complete_page,
        .range_cursor = op == GATEWAY_OP_ETCD_RANGE_STREAM ? &call->cursor : nullptr,
        .snapshot_stream = op == GATEWAY_OP_ETCD_SNAPSHOT ? &call->snapshot : nullptr,
        .charge = &stream->call.frames.charge,
    };
    frontend_stream_submit(stream, &call->task, &call->request, send_page);
}

static void open_range_call(struct frontend_stream *stream, struct nk_bytes request)
{
    struct range_call *call = NK_CONTAINER_OF(stream, struct range_call, stream);
    call->message = grpc_slice_ref(stream->call.message_copy);

    /* Reading the message has just released at least this much. */
    nk_charge_add(&stream->call.frames.charge, GATEWAY_REQUEST_COPIES * request.size);
}

static void close_range_call(struct frontend_stream *stream)
{
    struct range_call *call = NK_CONTAINER_OF(stream, struct range_call, stream);
    grpc_slice_unref(call->message);
    etcd_snapshot_stream_deinit(&call->snapshot);
}

static const struct frontend_stream_ops range_ops = {
    .open = open_range_call,
    .produce = request_page,
    .close = close_range_call,
    .lends_charge = true,
};

const struct frontend_handler frontend_range_stream_handler = {
    .call_bytes = sizeof(struct range_call),
    .charge_bytes = GATEWAY_REQUEST_BYTES + sizeof(struct etcd_range_cursor),
    .has_payload = true,
    .start = frontend_stream_start,
    .stream_ops = &range_ops,
};

const struct frontend_handler frontend_snapshot_handler = {
    .call_bytes = sizeof(struct range_call),
    .charge_bytes = GATEWAY_REQUEST_BYTES + ETCD_SNAPSHOT_STREAM_BYTES,
    .has_payload = true,
    .start = frontend_stream_start,
    .stream_ops = &range_ops,
};
