/* Serves the streams of the etcd API. Observe is served like a Watch stream with one request.
 *
 * Each message from the client becomes a gateway_request. The response of a keep-alive is sent at
 * once, because an earlier keep-alive may be waiting for the end of a large revocation. A Watch
 * stream also has a gateway_watch, which produces all of its responses. The first error fails the
 * stream. A client resumes after the last response that it has received, so it does not need the
 * queued responses. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"

/* The approximate memory of a queued response, apart from its bytes. */
#define RESPONSE_OVERHEAD_BYTES ((size_t)512)

struct stream_request {
    struct frontend_task task;
    struct gateway_request base;
    size_t charged_bytes;

    /* The response of a keep-alive, or NULL. */
    struct frontend_message *response;
    uint8_t message[];
};

struct etcd_call {
    struct frontend_stream stream;
    struct frontend_watch watch;

    /* The number of requests in progress. */
    size_t request_count;
};

static bool is_watch(const struct frontend_stream *stream)
{
    return stream->call.method->watch_kind == GATEWAY_WATCH_ETCD;
}

/* ---- Callbacks of the gateway (event loop thread) ---- */

/* Takes the memory of `packed`. */
static struct frontend_message *new_response(struct nk_buf *packed)
{
    size_t bytes = packed->size + RESPONSE_OVERHEAD_BYTES;
    return frontend_message_new(frontend_move_to_buffer(packed), FRONTEND_MESSAGE_APPEND, bytes);
}

static void complete_request(struct gateway_request *base)
{
    struct stream_request *request = NK_CONTAINER_OF(base, struct stream_request, base);
    if (base->err == NK_OK && base->response.size > 0) {
        request->response = new_response(base->response_buffer);
    }
    frontend_task_complete(&request->task);
}

static void post_watch_response(struct gateway_watch *watch, struct nk_bytes packed)
{
    struct etcd_call *call = NK_CONTAINER_OF(watch, struct etcd_call, watch.base);
    NK_ASSERT(packed.data == watch->response_buffer->data);
    frontend_stream_post(&call->stream, new_response(watch->response_buffer));
}

/* ---- The stream ---- */

static void finish_request(struct frontend_task *task)
{
    struct frontend_stream *stream = frontend_task_stream(task);
    struct stream_request *request = NK_CONTAINER_OF(task, struct stream_request, task);
    if (request->base.err != NK_OK) {
        frontend_stream_fail(stream, request->base.err, request->base.text);
    } else if (request->response != NULL) {
        frontend_stream_send(stream, request->response);
    }
    nk_charge_remove(&stream->call.frames.charge, request->charged_bytes);
    NK_CONTAINER_OF(stream, struct etcd_call, stream)->request_count--;
    nk_free(request);
}

static void submit_request(struct frontend_stream *stream, struct nk_bytes message,
                           bool is_half_close)
{
    struct etcd_call *call = NK_CONTAINER_OF(stream, struct etcd_call, stream);
    struct stream_request *request = nk_alloc_zero(1, sizeof *request + message.size);
    if (message.size > 0) {
        memcpy(request->message, message.data, message.size);
    }
    request->base.op = is_half_close ? GATEWAY_OP_ETCD_WATCH : stream->call.method->stream_op;
    request->base.is_half_close = is_half_close;
    request->base.caller = stream->call.caller;
    request->base.message = nk_bytes_of(request->message, message.size);
    request->base.deadline_us = UINT64_MAX;
    request->base.done = complete_request;
    request->base.stream = &call->watch.base;

    /* The request is charged to the stream, whose account may be freed before the request is. */
    request->base.caller.account = NULL;
    request->charged_bytes = GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * message.size;
    nk_charge_add(&stream->call.frames.charge, request->charged_bytes);
    call->request_count++;
    frontend_stream_submit(stream, &request->task, &request->base, finish_request);
}

static void submit_message(struct frontend_stream *stream, struct nk_bytes message)
{
    submit_request(stream, message, false);
}

static void submit_half_close(struct frontend_stream *stream)
{
    if (is_watch(stream)) {
        submit_request(stream, (struct nk_bytes){0}, true);
    }
}

/* A watch that ends without an error belongs to a half-closed stream, which is already draining. */
static void finish_watch(struct frontend_task *task)
{
    if (NK_CONTAINER_OF(task, struct frontend_watch, task)->err != NK_OK) {
        frontend_watch_fail_stream(task);
    }
}

/* The requests of a Watch stream depend on each other. Keep-alives are independent. */
static bool can_submit_request(const struct frontend_stream *stream)
{
    const struct etcd_call *call = (const struct etcd_call *)stream;
    return call->request_count < (is_watch(stream) ? 1 : FRONTEND_STREAM_REQUESTS_MAX);
}

static void release_response(struct frontend_stream *stream, struct frontend_message *message)
{
    struct etcd_call *call = NK_CONTAINER_OF(stream, struct etcd_call, stream);
    if (is_watch(stream)) {
        gateway_watch_consumed(frontend_stream_gateway(stream), &call->watch.base,
                               message->output_bytes - RESPONSE_OVERHEAD_BYTES);
    }
}

static void open_etcd_call(struct frontend_stream *stream, struct nk_bytes)
{
    struct etcd_call *call = NK_CONTAINER_OF(stream, struct etcd_call, stream);
    stream->sends_metadata_first = true;
    if (is_watch(stream)) {
        call->watch.base.kind = GATEWAY_WATCH_ETCD;
        call->watch.base.requires_leader = stream->call.requires_leader;
        call->watch.base.changed = post_watch_response;
        frontend_stream_open_watch(stream, &call->watch, finish_watch);
    }
}

static const struct frontend_stream_ops etcd_ops = {
    .open = open_etcd_call,
    .receive = submit_message,
    .half_close = submit_half_close,
    .can_receive = can_submit_request,
    .release = release_response,
};

const struct frontend_handler frontend_etcd_stream_handler = {
    .call_bytes = sizeof(struct etcd_call),
    .start = frontend_stream_start,
    .stream_ops = &etcd_ops,
};
