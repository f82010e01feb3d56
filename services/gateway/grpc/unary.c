/* Handles unary calls, such as Put, Get and Delete, by submitting them to the gateway.
 *
 * RECV_CLOSE_ON_SERVER is started first, in its own batch, so that a client disconnect is detected
 * while the request is in progress. This adds about 2% to the cost of an empty call.
 *
 * A worker receives and submits a call, sends its response, and frees it after its last event. The
 * event loop only copies the response and queues the call, because gRPC moves work to additional
 * threads when two threads use the same connection. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/gateway/grpc/batch.h"

struct unary_call {
    struct frontend_call base;

    /* The link in frontend_unary.responses, and the step that then sends the response. */
    struct nk_mpsc_node response_node;
    struct gateway_step sending;
    struct frontend_tag closed_tag;
    struct frontend_tag sent_tag;

    /* The number of outstanding events among `closed_tag` and `sent_tag`. */
    unsigned pending;

    /* gRPC sets this before the close event. */
    int canceled;
    struct gateway_request request;
    grpc_byte_buffer *response;

    /* A copy of request.long_text, or NULL. */
    char *long_text;
    grpc_metadata hint;
    bool has_hint;
};

static_assert(sizeof(struct unary_call) < GATEWAY_REQUEST_BYTES - GATEWAY_SMALL_RESPONSE_BYTES,
              "the fixed cost must cover a call");

/* ---- Completion ---- */

static void release_if_done(struct unary_call *call)
{
    NK_ASSERT(call->pending > 0);
    if (--call->pending > 0) {
        return;
    }
    grpc_byte_buffer_destroy(call->response);
    nk_free(call->long_text);
    if (call->has_hint) {
        grpc_slice_unref(call->hint.value);
    }
    call->base.worker->unary.open_count--;
    frontend_call_finish(&call->base);
    frontend_call_free(&call->base);
}

static void call_response_sent(struct frontend_tag *tag, bool)
{
    /* A failure only means that the client has disconnected. */
    release_if_done(NK_CONTAINER_OF(tag, struct unary_call, sent_tag));
}

static void call_closed(struct frontend_tag *tag, bool)
{
    /* This operation always succeeds. */
    struct unary_call *call = NK_CONTAINER_OF(tag, struct unary_call, closed_tag);
    if (call->canceled != 0) {
        gateway_cancel(call->base.worker->frontend->gateway, &call->request);
    }
    release_if_done(call);
}

/* ---- Responses ---- */

/* Queues the response. Runs on the event loop thread, or on the worker during shutdown. */
static void call_done(struct gateway_request *request)
{
    struct unary_call *call = NK_CONTAINER_OF(request, struct unary_call, request);
    struct frontend_worker *worker = call->base.worker;
    if (request->err == NK_OK) {
        call->response = request->response_buffer != NULL
                             ? frontend_move_to_buffer(request->response_buffer)
                             : frontend_copy_to_buffer(request->response);
    } else if (request->long_text != NULL) {
        call->long_text = nk_strdup(request->long_text);
    }
    if (nk_mpsc_push(&worker->unary.responses, &call->response_node)) {
        nk_poller_wake(&worker->poller);
    }
}

static void send_response(struct gateway_step *step)
{
    struct unary_call *call = NK_CONTAINER_OF(step, struct unary_call, sending);
    const struct gateway_request *request = &call->request;
    struct frontend_batch batch = {0};
    frontend_batch_send_metadata(&batch, frontend_call_cluster_metadata(&call->base));
    grpc_slice text = grpc_empty_slice();
    enum nk_err err = request->err;
    if (err == NK_OK) {
        frontend_batch_send_message(&batch, call->response, 0);
        call->base.unsent_bytes = grpc_byte_buffer_length(call->response);
    } else {
        const char *message = call->long_text != NULL ? call->long_text : request->text;
        frontend_call_translate(&call->base, &err, &message);
        text = grpc_slice_from_copied_string(message);
    }
    if (request->err == NK_BUSY) {
        frontend_call_count_rejection(&call->base);
    }
    grpc_metadata *trailer = NULL;
    if (request->leader_hint[0] != '\0') {
        call->hint.key = grpc_slice_from_static_string("leader-hint");
        call->hint.value = grpc_slice_from_copied_string(request->leader_hint);
        call->has_hint = true;

        /* Omit the leader hint if it is not a legal header value, because gRPC would reject the
         * whole batch. */
        trailer = grpc_header_nonbin_value_is_legal(call->hint.value) ? &call->hint : NULL;
    }
    frontend_batch_send_status(&batch, err, err != NK_OK ? &text : NULL, trailer);
    call->base.is_waiting = true;
    frontend_batch_start(&batch, call->base.grpc, &call->sent_tag);
    grpc_slice_unref(text);
}

void frontend_unary_schedule_responses(struct frontend_worker *worker)
{
    for (struct nk_mpsc_node *node = nk_mpsc_take_all(&worker->unary.responses); node != NULL;
         node = node->next) {
        struct unary_call *call = NK_CONTAINER_OF(node, struct unary_call, response_node);
        gateway_scheduler_add(&worker->scheduler, &call->sending, call->base.caller.tenant,
                              send_response);
    }
}

/* ---- Requests ---- */

static void start_unary_call(struct frontend_call *base)
{
    struct unary_call *call = NK_CONTAINER_OF(base, struct unary_call, base);
    struct frontend_worker *worker = base->worker;
    struct gateway_request *request = &call->request;
    request->op = base->method->op;
    request->caller = base->caller;
    request->is_on_http_port = base->is_on_http_port;
    request->authority = frontend_bytes_of(&base->details.host);
    request->message = base->message;
    request->deadline_us = frontend_deadline_us(base);
    request->done = call_done;
    request->charge = &base->frames.charge;

    /* Reading the message has just released at least this much. */
    nk_charge_add(request->charge, GATEWAY_REQUEST_COPIES * base->message.size);
    base->may_have_effect = request->op != GATEWAY_OP_GET && request->op != GATEWAY_OP_SCAN &&
                            request->op != GATEWAY_OP_ETCD_RANGE;
    call->closed_tag.event = call_closed;
    call->sent_tag.event = call_response_sent;
    call->pending = 2;
    worker->unary.open_count++;
    frontend_receive_close(base->grpc, &call->canceled, &call->closed_tag);
    worker->has_requests |= gateway_enqueue(worker->frontend->gateway, request);
}

const struct frontend_handler frontend_unary_handler = {
    .call_bytes = sizeof(struct unary_call),
    .charge_bytes = GATEWAY_REQUEST_BYTES,
    .has_payload = true,
    .start = start_unary_call,
};
