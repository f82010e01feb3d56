/* Handles unary calls, such as Put, Get and Delete, by submitting them to the gateway.
 *
 * A call has three events: arrival, response sent and close. RECV_CLOSE_ON_SERVER is started first,
 * in its own batch, so that a client disconnect is detected while the request is in progress. This
 * adds about 2% to the cost of an empty call.
 *
 * A worker receives and submits a call, sends its response, and recycles it after its last event.
 * The event loop only copies the response and queues the call, because gRPC moves work to
 * additional threads when two threads use the same connection. Admission control is shared, so any
 * worker may start or reject a call that has been waiting. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/request/status.h"

/* The number of recycled calls that all workers keep. Reusing them improves cache locality. */
#define FREE_CALLS_MAX ((size_t)2048)

struct call {
    /* The link in frontend_unary.free_calls. */
    struct nk_list list;

    /* The link in frontend_unary.responses. */
    struct nk_mpsc_node response_node;
    struct frontend_incoming incoming;
    struct frontend_tag closed_tag;
    struct frontend_tag sent_tag;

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

    /* Whether admission control has rejected the call, and whether its ticket is in
     * ADMISSION_SENDING. Unlike the ticket, they can be read without the lock after `done`. */
    bool is_rejected;
    bool is_sending;
};

static void call_arrived(struct frontend_tag *tag, bool ok);
static void admit_call(struct call *call);
static void handle_admission(struct gateway_admission_ticket *ticket,
                             enum gateway_admission_decision decision);
static void call_done(struct gateway_request *request);
static void call_response_sent(struct frontend_tag *tag, bool ok);
static void call_closed(struct frontend_tag *tag, bool ok);
static void call_release_if_done(struct call *call);
static void call_recycle(struct call *call);

void frontend_admission_init(struct frontend_admission *admission,
                             const struct gateway_grpc_options *options)
{
    *admission = (struct frontend_admission){.lock = PTHREAD_MUTEX_INITIALIZER};

    /* Watch calls may use the other half of the calls. */
    const struct gateway_admission_limits limits = {.units_max = options->requests_max,
                                                    .calls_max = options->inflight_max / 2,
                                                    .bytes_max = options->request_total_bytes_max};
    gateway_admission_init(&admission->control, limits, handle_admission);
    nk_registry_gauge(options->metrics, "gateway_admission_waiting_requests",
                      "Number of batches and scans that are waiting for earlier requests on the "
                      "same connection.",
                      &admission->waiting_calls);
    nk_registry_counter(options->metrics, "gateway_admission_rejected_total",
                        "Total number of requests that admission control rejected with OVERLOADED.",
                        &admission->rejected_calls);
}

void frontend_admission_deinit(struct frontend_admission *admission)
{
    gateway_admission_deinit(&admission->control);
    (void)pthread_mutex_destroy(&admission->lock);
}

void frontend_unary_init(struct frontend_unary *unary)
{
    nk_mpsc_init(&unary->responses);
    nk_list_init(&unary->free_calls);
}

void frontend_unary_deinit(struct frontend_unary *unary)
{
    NK_LIST_FOR_EACH_SAFE (struct call, call, &unary->free_calls, list) {
        nk_free(call);
    }
}

static struct frontend_worker *worker_of(const struct call *call)
{
    return call->incoming.endpoint->worker;
}

static uint64_t now_us(const struct frontend_worker *worker)
{
    return nk_mono_us(&worker->frontend->options.clock);
}

static struct gateway_admission *lock_admission(const struct frontend_worker *worker)
{
    (void)pthread_mutex_lock(&worker->frontend->admission.lock);
    return &worker->frontend->admission.control;
}

static void unlock_admission(const struct frontend_worker *worker)
{
    struct frontend_admission *admission = &worker->frontend->admission;
    nk_gauge_set(&admission->waiting_calls, (int64_t)admission->control.waiting_count);
    (void)pthread_mutex_unlock(&admission->lock);
}

/* ---- Requests ---- */

void frontend_unary_request_call(struct frontend_endpoint *endpoint)
{
    struct frontend_unary *unary = &endpoint->worker->unary;
    struct call *call = NK_LIST_FIRST(struct call, &unary->free_calls, list);
    if (call == NULL) {
        call = nk_alloc_zero(1, sizeof *call);
        nk_list_init(&call->list);
    } else {
        nk_list_remove(&call->list);
        unary->free_count--;
    }
    frontend_incoming_request(&call->incoming, endpoint, call_arrived);
}

static void call_arrived(struct frontend_tag *tag, bool ok)
{
    struct call *call = NK_CONTAINER_OF(tag, struct call, incoming.tag);
    memset(&call->request, 0, sizeof call->request);
    if (!frontend_incoming_admit(&call->incoming, ok, &call->request.caller)) {
        frontend_incoming_release(&call->incoming);
        call_recycle(call);
        return;
    }
    admit_call(call);
}

static void admit_call(struct call *call)
{
    struct frontend_worker *worker = worker_of(call);
    struct gateway_request *request = &call->request;
    if (!frontend_read_message(call->incoming.payload, &call->message, &request->message)) {
        frontend_reply(worker, call->incoming.call, NULL, NK_INVALID,
                       "failed to read the request message");
        frontend_incoming_finish(&call->incoming);
        frontend_incoming_release(&call->incoming);
        call_recycle(call);
        return;
    }
    if (!GRPC_SLICE_IS_EMPTY(call->message)) {
        /* The message was copied, so the original is no longer needed. */
        grpc_byte_buffer_destroy(call->incoming.payload);
        call->incoming.payload = NULL;
    }
    call->response = NULL;
    call->has_hint = false;
    call->is_rejected = false;
    call->closed_tag.event = call_closed;
    call->sent_tag.event = call_response_sent;
    worker->unary.open_count++;

    request->op = call->incoming.endpoint->method.op;
    request->deadline_us = frontend_deadline_us(worker->frontend, call->incoming.deadline);
    request->done = call_done;
    request->keeps_response = true;
    struct gateway_admission *admission = lock_admission(worker);
    gateway_admission_request(admission, &call->ticket, request, now_us(worker));
    call->watches_close = !call->is_rejected;
    unlock_admission(worker);
    call->pending = 1u + call->watches_close;
    if (call->watches_close) {
        frontend_receive_close(call->incoming.call, &call->canceled, &call->closed_tag);
    }
}

static void fail_unsubmitted_call(struct call *call, enum nk_err err, const char *text)
{
    gateway_request_set_error(&call->request, err, text);
    gateway_count_unsubmitted(worker_of(call)->frontend->gateway, &call->request);
    call_done(&call->request);
}

/* Submits or rejects a call. Runs on the worker that holds the admission lock. */
static void handle_admission(struct gateway_admission_ticket *ticket,
                             enum gateway_admission_decision decision)
{
    static const char *const reasons[] = {
        [ADMISSION_REJECT_DEADLINE] = "the request is unlikely to complete before its deadline",
        [ADMISSION_REJECT_BYTES] = "this connection has too much request data in flight",
        [ADMISSION_REJECT_CAPACITY] = "the gateway has too many requests in flight",
    };
    struct call *call = NK_CONTAINER_OF(ticket, struct call, ticket);
    struct gateway_grpc *frontend = worker_of(call)->frontend;
    if (decision != ADMISSION_START) {
        nk_counter_add(&frontend->admission.rejected_calls, 1);
        call->is_rejected = true;
        fail_unsubmitted_call(call, NK_BUSY, reasons[decision]);
    } else if (gateway_enqueue(frontend->gateway, &call->request)) {
        frontend->admission.has_requests = true;
    }
}

uint64_t frontend_unary_submit(struct frontend_worker *worker, uint64_t now)
{
    struct frontend_admission *shared = &worker->frontend->admission;
    struct gateway_admission *admission = lock_admission(worker);
    if (admission->waiting_count > 0) {
        gateway_admission_refresh(admission, now_us(worker));
    }
    bool has_waiting = admission->waiting_count > 0 && worker->unary.open_count > 0;
    bool has_requests = shared->has_requests;
    shared->has_requests = false;
    unlock_admission(worker);
    if (has_requests) {
        gateway_wake(worker->frontend->gateway);
    }
    return has_waiting ? now + ADMISSION_REFRESH_US : UINT64_MAX;
}

/* ---- Responses ---- */

/* Queues the response. Runs on the event loop thread, or on any worker if the request is not
 * submitted. */
static void call_done(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, request);
    struct frontend_worker *worker = worker_of(call);
    if (request->err == NK_OK) {
        call->response = frontend_copy_to_buffer(request->response);
    } else if (request->long_text != NULL) {
        call->long_text = nk_strdup(request->long_text);
    }
    if (nk_mpsc_push(&worker->unary.responses, &call->response_node)) {
        poller_wake(&worker->poller);
    }
}

static void send_response(struct call *call)
{
    const struct gateway_request *request = &call->request;
    struct frontend_batch batch = {0};
    frontend_batch_send_metadata(&batch, NULL);
    grpc_slice text = grpc_empty_slice();
    if (request->err == NK_OK) {
        frontend_batch_send_message(&batch, call->response);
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
    frontend_batch_send_status(&batch, request->err, request->err != NK_OK ? &text : NULL, trailer);
    if (!call->watches_close) {
        frontend_batch_receive_close(&batch, &call->canceled);
    }
    frontend_batch_start(&batch, call->incoming.call, &call->sent_tag);
    grpc_slice_unref(text);
}

/* Records that the response is being sent. A rejected call stops counting as open at once, because
 * a client that does not read its socket could otherwise fill the limit with rejections. */
static void account_for_send(struct call *call)
{
    struct frontend_worker *worker = worker_of(call);
    const struct gateway_request *request = &call->request;
    if (request->charge != NULL) {
        bridge_add_response(worker->bridge, call->incoming.connection);
    }
    if (call->is_rejected) {
        bridge_record_rejection(worker->bridge, call->incoming.connection, request->deadline_us);
    }
    struct gateway_admission *admission = lock_admission(worker);
    call->is_sending = call->ticket.state == ADMISSION_RUNNING;
    if (call->is_sending) {
        enum nk_err err = request->partly_unavailable ? NK_UNAVAILABLE : request->err;
        gateway_admission_begin_send(admission, &call->ticket, err, now_us(worker));
    }
    unlock_admission(worker);
    if (!call->is_sending) {
        frontend_incoming_finish(&call->incoming);
    }
}

bool frontend_unary_send_responses(struct frontend_worker *worker, size_t count_max)
{
    struct frontend_unary *unary = &worker->unary;
    if (unary->unsent == NULL) {
        unary->unsent = nk_mpsc_take_all(&unary->responses);
    }
    for (size_t i = 0; i < count_max && unary->unsent != NULL; i++) {
        struct call *call = NK_CONTAINER_OF(unary->unsent, struct call, response_node);
        unary->unsent = unary->unsent->next;
        send_response(call);
        account_for_send(call);
    }
    return unary->unsent != NULL;
}

/* ---- Completion ---- */

static void call_response_sent(struct frontend_tag *tag, bool ok)
{
    /* A failure only means that the client has disconnected. */
    (void)ok;
    call_release_if_done(NK_CONTAINER_OF(tag, struct call, sent_tag));
}

static void cancel_call(struct call *call)
{
    struct frontend_worker *worker = worker_of(call);
    struct gateway_admission *admission = lock_admission(worker);
    enum gateway_admission_state state = call->ticket.state;
    if (state == ADMISSION_WAITING) {
        gateway_admission_release(admission, &call->ticket, NK_CANCELLED, now_us(worker));
    }
    unlock_admission(worker);
    if (state == ADMISSION_WAITING) {
        fail_unsubmitted_call(call, NK_CANCELLED, "the call was canceled");
    } else if (state == ADMISSION_RUNNING) {
        gateway_cancel(worker->frontend->gateway, &call->request);
    }
}

static void call_closed(struct frontend_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct call *call = NK_CONTAINER_OF(tag, struct call, closed_tag);
    if (call->canceled != 0) {
        cancel_call(call);
    }
    call_release_if_done(call);
}

static void call_release_if_done(struct call *call)
{
    NK_ASSERT(call->pending > 0);
    if (--call->pending > 0) {
        return;
    }
    struct frontend_worker *worker = worker_of(call);
    grpc_slice_unref(call->message);
    if (call->response != NULL) {
        grpc_byte_buffer_destroy(call->response);
    }
    if (call->request.charge != NULL) {
        bridge_remove_response(worker->bridge, call->incoming.connection);
        gateway_release_response(worker->frontend->gateway, call->request.charge);
    }
    if (call->has_hint) {
        grpc_slice_unref(call->hint.value);
    }
    frontend_incoming_release(&call->incoming);
    grpc_call_unref(call->incoming.call);
    if (call->is_sending) {
        struct gateway_admission *admission = lock_admission(worker);
        gateway_admission_release(admission, &call->ticket, NK_CANCELLED, now_us(worker));
        unlock_admission(worker);
        frontend_incoming_finish(&call->incoming);
    }
    worker->unary.open_count--;
    call_recycle(call);
    frontend_queue_unref(worker);
}

static void call_recycle(struct call *call)
{
    struct frontend_worker *worker = worker_of(call);
    nk_free(call->long_text);
    call->long_text = NULL;
    if (worker->unary.free_count >= FREE_CALLS_MAX / worker->frontend->options.worker_count) {
        nk_free(call);
        return;
    }
    nk_list_prepend(&worker->unary.free_calls, &call->list);
    worker->unary.free_count++;
}
