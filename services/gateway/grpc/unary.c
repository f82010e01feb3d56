/* Handles unary calls, such as Put, Get and Delete, by submitting them to the gateway.
 *
 * A call has three events: arrival, response sent and close. RECV_CLOSE_ON_SERVER is started first,
 * in its own batch, so that a client disconnect is detected while the request is in progress. This
 * adds about 2% to the cost of an empty call.
 *
 * The completion queue thread receives and submits a call, and recycles it after its last event.
 * The event loop thread sends the response directly from call_done, which avoids waking another
 * thread. call_done must not access the call after starting the batch, because the call may already
 * have been recycled. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/grpc/compat/connections.h"
#include "services/gateway/request/status.h"

/* The size of the pool of recycled calls. Reusing them improves cache locality. */
#define FREE_CALLS_MAX       ((size_t)2048)

/* Responses up to this size are bounded by the number of open calls, and are not charged. */
#define SMALL_RESPONSE_BYTES ((size_t)(8 * NK_KIB))

struct call {
    /* The link in gateway_grpc.free_calls. */
    struct nk_list list;
    struct rpc_incoming incoming;
    struct rpc_tag closed_tag;
    struct rpc_tag sent_tag;

    /* The number of outstanding events among `closed_tag` and `sent_tag`. */
    unsigned pending;

    /* gRPC sets this before the close event. */
    int canceled;
    struct gateway_request request;

    /* Owns the bytes of request.message if they had to be copied. */
    grpc_slice message;
    grpc_byte_buffer *response;
    grpc_metadata hint;
    bool has_hint;

    /* The size that is charged to `connection` until the response has been sent, or 0. */
    size_t charged_bytes;
    struct connection_id connection;
};

static void call_arrived(struct rpc_tag *tag, bool ok);
static void submit_call(struct gateway_grpc *frontend, struct call *call);
static void call_done(struct gateway_request *request);
static void call_response_sent(struct rpc_tag *tag, bool ok);
static void call_closed(struct rpc_tag *tag, bool ok);
static void call_release_if_done(struct call *call);
static void call_recycle(struct gateway_grpc *frontend, struct call *call);

void rpc_unary_request_call(struct rpc_endpoint *endpoint)
{
    struct gateway_grpc *frontend = endpoint->frontend;
    struct call *call = NK_LIST_FIRST(struct call, &frontend->free_calls, list);
    if (call == NULL) {
        call = nk_alloc_zero(1, sizeof *call);
        nk_list_init(&call->list);
    } else {
        nk_list_remove(&call->list);
        frontend->free_count--;
    }
    rpc_incoming_request(&call->incoming, endpoint, call_arrived);
}

void rpc_unary_free_pool(struct gateway_grpc *frontend)
{
    NK_LIST_FOR_EACH_SAFE (struct call, call, &frontend->free_calls, list) {
        nk_list_remove(&call->list);
        nk_free(call);
    }
    frontend->free_count = 0;
}

static void call_arrived(struct rpc_tag *tag, bool ok)
{
    struct call *call = NK_CONTAINER_OF(tag, struct call, incoming.tag);
    struct gateway_grpc *frontend = call->incoming.endpoint->frontend;
    if (!rpc_incoming_admit(&call->incoming, ok)) {
        rpc_incoming_release(&call->incoming);
        call_recycle(frontend, call);
        return;
    }
    submit_call(frontend, call);
}

static void submit_call(struct gateway_grpc *frontend, struct call *call)
{
    struct gateway_request *request = &call->request;
    memset(request, 0, sizeof *request);
    if (!rpc_read_message(call->incoming.payload, &call->message, &request->message)) {
        rpc_reply(frontend, call->incoming.call, NULL, NK_INVALID,
                  "failed to read the request message");
        rpc_incoming_finish(&call->incoming);
        rpc_incoming_release(&call->incoming);
        call_recycle(frontend, call);
        return;
    }
    call->pending = 2;
    call->response = NULL;
    call->has_hint = false;
    call->charged_bytes = 0;
    call->closed_tag.event = call_closed;
    call->sent_tag.event = call_response_sent;
    rpc_receive_close(call->incoming.call, &call->canceled, &call->closed_tag);

    request->caller.address = call->incoming.peer;
    rpc_read_credentials(frontend, call->incoming.call, &call->incoming.metadata, &request->caller);
    request->op = call->incoming.endpoint->method->op;
    request->deadline_us = rpc_deadline_us(frontend, call->incoming.deadline);
    request->done = call_done;
    gateway_submit(frontend->gateway, request);
}

/* Charges the response to its connection, or replaces the response with an error. Only reads are
 * rejected, because OVERLOADED means that the request had no effect. */
static void charge_response(struct call *call)
{
    struct gateway_request *request = &call->request;
    bool is_read = request->op == GATEWAY_OP_GET || request->op == GATEWAY_OP_SCAN;
    call->connection = connections_find_peer(&call->incoming.peer);
    if (connections_charge_response(call->connection, request->response.size, is_read)) {
        call->charged_bytes = request->response.size;
    } else {
        gateway_request_set_error(request, NK_BUSY,
                                  "this connection has too many unread responses");
    }
}

/* Sends the response. Runs on the event loop thread, or on the completion queue thread if the
 * gateway rejects the request immediately. */
static void call_done(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, request);
    if (request->err == NK_OK && request->response.size > SMALL_RESPONSE_BYTES) {
        charge_response(call);
    }
    struct rpc_batch batch = {0};
    rpc_batch_send_metadata(&batch, NULL);
    grpc_slice text = grpc_empty_slice();
    if (request->err == NK_OK) {
        call->response = rpc_copy_to_buffer(request->response);
        rpc_batch_send_message(&batch, call->response);
    } else {
        text = grpc_slice_from_copied_string(request->text);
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
    rpc_batch_send_status(&batch, request->err, request->err != NK_OK ? &text : NULL, trailer);
    rpc_batch_start(&batch, call->incoming.call, &call->sent_tag);
    grpc_slice_unref(text);
}

static void call_response_sent(struct rpc_tag *tag, bool ok)
{
    /* A failure only means that the client has disconnected. */
    (void)ok;
    call_release_if_done(NK_CONTAINER_OF(tag, struct call, sent_tag));
}

static void call_closed(struct rpc_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct call *call = NK_CONTAINER_OF(tag, struct call, closed_tag);
    if (call->canceled != 0) {
        gateway_cancel(call->incoming.endpoint->frontend->gateway, &call->request);
    }
    call_release_if_done(call);
}

static void call_release_if_done(struct call *call)
{
    NK_ASSERT(call->pending > 0);
    if (--call->pending > 0) {
        return;
    }
    struct gateway_grpc *frontend = call->incoming.endpoint->frontend;
    grpc_slice_unref(call->message);
    if (call->response != NULL) {
        grpc_byte_buffer_destroy(call->response);
    }
    if (call->charged_bytes > 0) {
        connections_release_response(call->connection, call->charged_bytes);
    }
    if (call->has_hint) {
        grpc_slice_unref(call->hint.value);
    }
    rpc_incoming_release(&call->incoming);
    grpc_call_unref(call->incoming.call);
    rpc_incoming_finish(&call->incoming);
    call_recycle(frontend, call);
    rpc_queue_unref(frontend);
}

static void call_recycle(struct gateway_grpc *frontend, struct call *call)
{
    if (frontend->free_count >= FREE_CALLS_MAX) {
        nk_free(call);
        return;
    }
    nk_list_prepend(&frontend->free_calls, &call->list);
    frontend->free_count++;
}
