/* Handles unary calls, such as Put, Get and Delete, by submitting them to the gateway.
 *
 * A call has three events: arrival, response sent and close. RECV_CLOSE_ON_SERVER is started first,
 * in its own batch, so that a client disconnect is detected while the request is in progress. This
 * adds about 2% to the cost of an empty call.
 *
 * The completion queue thread receives and submits a call, sends its response, and recycles it
 * after its last event. The event loop thread only copies the response and queues the call, because
 * gRPC moves work to additional threads when two threads use the same connection. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/grpc/compat/connections.h"
#include "services/gateway/request/status.h"

/* The size of the pool of recycled calls. Reusing them improves cache locality. */
#define FREE_CALLS_MAX ((size_t)2048)

struct call {
    /* The link in rpc_unary.free_calls. */
    struct nk_list list;

    /* The link in rpc_unary.responses. */
    struct nk_mpsc_node response_node;
    struct rpc_incoming incoming;
    struct rpc_tag closed_tag;
    struct rpc_tag sent_tag;

    /* The number of outstanding events among `closed_tag` and `sent_tag`. */
    unsigned pending;

    /* Whether `closed_tag` is used. A call that is rejected on arrival needs no separate close
     * event, because it has no request to cancel. */
    bool watches_close;

    /* gRPC sets this before the close event. */
    int canceled;
    struct gateway_request request;
    struct gateway_admission_ticket ticket;

    /* Owns the bytes of request.message if they had to be copied. */
    grpc_slice message;
    grpc_byte_buffer *response;

    /* A copy of request.long_text, or NULL. */
    char *long_text;
    grpc_metadata hint;
    bool has_hint;
    struct connection_id connection;
};

static void call_arrived(struct rpc_tag *tag, bool ok);
static void admit_call(struct gateway_grpc *frontend, struct call *call);
static void handle_admission(struct gateway_admission_ticket *ticket,
                             enum gateway_admission_decision decision);
static void responses_ready(struct rpc_tag *tag, bool ok);
static void call_done(struct gateway_request *request);
static void call_response_sent(struct rpc_tag *tag, bool ok);
static void call_closed(struct rpc_tag *tag, bool ok);
static void call_release_if_done(struct call *call);
static void call_recycle(struct gateway_grpc *frontend, struct call *call);

void rpc_unary_init(struct rpc_unary *unary, const struct gateway_grpc_options *options)
{
    struct nk_registry *metrics = options->metrics;
    nk_mpsc_init(&unary->responses);
    unary->responses_tag.event = responses_ready;

    /* Watch calls may use the other half of the calls. */
    const struct gateway_admission_limits limits = {.units_max = options->requests_max,
                                                    .calls_max = options->inflight_max / 2,
                                                    .bytes_max = options->request_total_bytes_max};
    gateway_admission_init(&unary->admission, limits, handle_admission);
    nk_list_init(&unary->free_calls);
    nk_registry_gauge(metrics, "gateway_admission_waiting_requests",
                      "Number of batches and scans that are waiting for earlier requests on the "
                      "same connection.",
                      &unary->waiting_calls);
    nk_registry_counter(metrics, "gateway_admission_rejected_total",
                        "Total number of requests that admission control rejected with OVERLOADED.",
                        &unary->rejected_calls);
}

void rpc_unary_deinit(struct rpc_unary *unary)
{
    gateway_admission_deinit(&unary->admission);
    NK_LIST_FOR_EACH_SAFE (struct call, call, &unary->free_calls, list) {
        nk_free(call);
    }
}

/* ---- Requests ---- */

void rpc_unary_request_call(struct rpc_endpoint *endpoint)
{
    struct gateway_grpc *frontend = endpoint->frontend;
    struct call *call = NK_LIST_FIRST(struct call, &frontend->unary.free_calls, list);
    if (call == NULL) {
        call = nk_alloc_zero(1, sizeof *call);
        nk_list_init(&call->list);
    } else {
        nk_list_remove(&call->list);
        frontend->unary.free_count--;
    }
    rpc_incoming_request(&call->incoming, endpoint, call_arrived);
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
    admit_call(frontend, call);
}

static void watch_close(struct call *call)
{
    if (!call->watches_close) {
        call->watches_close = true;
        call->pending++;
        rpc_receive_close(call->incoming.call, &call->canceled, &call->closed_tag);
    }
}

static void admit_call(struct gateway_grpc *frontend, struct call *call)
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
    if (!GRPC_SLICE_IS_EMPTY(call->message)) {
        /* The message was copied, so the original is no longer needed. */
        grpc_byte_buffer_destroy(call->incoming.payload);
        call->incoming.payload = NULL;
    }
    call->pending = 1;
    call->watches_close = false;
    call->response = NULL;
    call->has_hint = false;
    call->closed_tag.event = call_closed;
    call->sent_tag.event = call_response_sent;
    call->connection = connections_find_peer(&call->incoming.peer);
    atomic_fetch_add(&frontend->unary.unanswered_count, 1);

    request->caller.address = call->incoming.peer;
    request->op = call->incoming.endpoint->method->op;
    request->deadline_us = rpc_deadline_us(frontend, call->incoming.deadline);
    request->done = call_done;
    request->keeps_response = true;
    gateway_admission_request(&frontend->unary.admission, &call->ticket, request,
                              nk_mono_us(&frontend->options.clock));
    if (call->ticket.state == ADMISSION_WAITING) {
        watch_close(call);
    }
}

static void fail_unsubmitted_call(struct call *call, enum nk_err err, const char *text)
{
    gateway_request_set_error(&call->request, err, text);
    gateway_count_unsubmitted(call->incoming.endpoint->frontend->gateway, &call->request);
    call_done(&call->request);
}

static void handle_admission(struct gateway_admission_ticket *ticket,
                             enum gateway_admission_decision decision)
{
    static const char *const reasons[] = {
        [ADMISSION_REJECT_DEADLINE] = "the request is unlikely to complete before its deadline",
        [ADMISSION_REJECT_BYTES] = "this connection has too much request data in flight",
        [ADMISSION_REJECT_CAPACITY] = "the gateway has too many requests in flight",
    };
    struct call *call = NK_CONTAINER_OF(ticket, struct call, ticket);
    struct gateway_grpc *frontend = call->incoming.endpoint->frontend;
    if (decision != ADMISSION_START) {
        nk_counter_add(&frontend->unary.rejected_calls, 1);
        connections_record_rejection(call->connection, call->request.deadline_us);
        fail_unsubmitted_call(call, NK_BUSY, reasons[decision]);
        return;
    }
    watch_close(call);
    rpc_read_credentials(frontend, call->incoming.call, &call->incoming.metadata,
                         &call->request.caller);
    frontend->unary.has_requests |= gateway_enqueue(frontend->gateway, &call->request);
}

static void release_ticket(struct call *call)
{
    struct gateway_grpc *frontend = call->incoming.endpoint->frontend;
    gateway_admission_release(&frontend->unary.admission, &call->ticket, NK_CANCELLED,
                              nk_mono_us(&frontend->options.clock));
}

/* Records that the response is being sent. A rejected call stops counting as open at once, because
 * a client that does not read its socket could otherwise fill the limit with rejections. */
static void account_for_send(struct call *call)
{
    struct gateway_grpc *frontend = call->incoming.endpoint->frontend;
    if (call->ticket.state != ADMISSION_RUNNING) {
        rpc_incoming_finish(&call->incoming);
        return;
    }
    enum nk_err err = call->request.partly_unavailable ? NK_UNAVAILABLE : call->request.err;
    gateway_admission_begin_send(&frontend->unary.admission, &call->ticket, err,
                                 nk_mono_us(&frontend->options.clock));
}

/* ---- Responses ---- */

/* Queues the response. Runs on the event loop thread, or on the completion queue thread if
 * the request is rejected immediately. */
static void call_done(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, request);
    if (request->charge != NULL) {
        connections_add_response(call->connection);
    }
    if (request->err == NK_OK) {
        call->response = rpc_copy_to_buffer(request->response);
    } else if (request->long_text != NULL) {
        call->long_text = nk_strdup(request->long_text);
    }
    struct rpc_unary *unary = &call->incoming.endpoint->frontend->unary;
    if (nk_mpsc_push(&unary->responses, &call->response_node)) {
        /* An empty batch completes immediately, which wakes the completion queue thread. The call
         * is still valid, because the queue is not read until that event has been handled. */
        rpc_batch_start(&(struct rpc_batch){0}, call->incoming.call, &unary->responses_tag);
    }
}

static void responses_ready(struct rpc_tag *tag, bool ok)
{
    (void)ok;
    NK_CONTAINER_OF(tag, struct rpc_unary, responses_tag)->has_responses = true;
}

static void send_response(struct call *call)
{
    const struct gateway_request *request = &call->request;
    struct rpc_batch batch = {0};
    rpc_batch_send_metadata(&batch, NULL);
    grpc_slice text = grpc_empty_slice();
    if (request->err == NK_OK) {
        rpc_batch_send_message(&batch, call->response);
    } else {
        text = grpc_slice_from_copied_string(call->long_text != NULL ? call->long_text
                                                                     : request->text);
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
    if (!call->watches_close) {
        rpc_batch_receive_close(&batch, &call->canceled);
    }
    rpc_batch_start(&batch, call->incoming.call, &call->sent_tag);
    grpc_slice_unref(text);
}

/* Sends the queued responses. gRPC writes each response separately, so connections with several
 * responses are corked meanwhile, which saves packets and wakeups of the client. */
static void send_queued_responses(struct rpc_unary *unary)
{
    struct nk_mpsc_node *first = nk_mpsc_take_all(&unary->responses);
    size_t count = 0;
    for (struct nk_mpsc_node *node = first; node != NULL; node = node->next) {
        connections_begin_write(NK_CONTAINER_OF(node, struct call, response_node)->connection);
        count++;
    }
    for (struct nk_mpsc_node *node = first; node != NULL; node = node->next) {
        struct call *call = NK_CONTAINER_OF(node, struct call, response_node);
        send_response(call);
        connections_end_write(call->connection);
        account_for_send(call);
    }
    atomic_fetch_sub(&unary->unanswered_count, count);
}

void rpc_unary_flush(struct gateway_grpc *frontend)
{
    struct rpc_unary *unary = &frontend->unary;
    if (unary->has_responses) {
        unary->has_responses = false;
        send_queued_responses(unary);
    }
    if (unary->admission.waiting_count > 0) {
        gateway_admission_refresh(&unary->admission, nk_mono_us(&frontend->options.clock));
    }
    if (unary->has_requests) {
        unary->has_requests = false;
        gateway_wake(frontend->gateway);
    }
    nk_gauge_set(&unary->waiting_calls, (int64_t)unary->admission.waiting_count);
}

/* ---- Completion ---- */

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
    if (call->ticket.state == ADMISSION_WAITING) {
        release_ticket(call);
        fail_unsubmitted_call(call, NK_CANCELLED, "the call was canceled");
    } else if (call->ticket.state == ADMISSION_RUNNING && call->canceled != 0) {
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
    if (call->request.charge != NULL) {
        connections_remove_response(call->connection);
        gateway_release_response(frontend->gateway, call->request.charge);
    }
    if (call->has_hint) {
        grpc_slice_unref(call->hint.value);
    }
    rpc_incoming_release(&call->incoming);
    grpc_call_unref(call->incoming.call);
    if (call->ticket.state == ADMISSION_SENDING) {
        release_ticket(call);
        rpc_incoming_finish(&call->incoming);
    }
    call_recycle(frontend, call);
    rpc_queue_unref(frontend);
}

static void call_recycle(struct gateway_grpc *frontend, struct call *call)
{
    nk_free(call->long_text);
    call->long_text = NULL;
    if (frontend->unary.free_count >= FREE_CALLS_MAX) {
        nk_free(call);
        return;
    }
    nk_list_prepend(&frontend->unary.free_calls, &call->list);
    frontend->unary.free_count++;
}
