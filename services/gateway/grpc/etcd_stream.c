/* Serves Watch and LeaseKeepAlive, the two bidirectional streams of the etcd API.
 *
 * Each message from the client becomes a gateway_request. The responses of keep-alives are sent in
 * the order of their requests. A Watch stream also has a gateway_watch, which produces all of its
 * responses. The first error ends the stream.
 *
 * The event loop thread queues responses, and the worker handles gRPC's events. Either of them
 * starts the next operation, so a mutex protects the stream. Only the worker submits and cancels,
 * and it submits without the mutex, because the gateway may then run a callback at once. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/service/mutex.h"
#include "services/gateway/grpc/batch.h"

/* The approximate memory of a queued response, apart from its bytes. */
#define RESPONSE_OVERHEAD_BYTES ((size_t)512)

struct response {
    struct nk_list link;
    grpc_byte_buffer *buffer;

    /* The size of the message. gRPC empties the buffer when it sends it. */
    size_t size;
};

struct stream_request {
    struct nk_list link;
    struct etcd_call *call;
    struct gateway_request base;
    size_t charged_bytes;
    bool is_done;

    /* The response of a keep-alive, or NULL. */
    grpc_byte_buffer *response;
    uint8_t message[];
};

struct etcd_call {
    struct frontend_call base;
    enum gateway_op op;
    struct frontend_tag received_tag;
    struct frontend_tag sent_tag;
    struct frontend_tag closed_tag;
    grpc_byte_buffer *received;
    int canceled;
    struct gateway_watch watch;

    /* Protects the remaining fields, and the results of the requests. */
    struct nk_mutex lock;
    enum { STREAM_OPEN, STREAM_FAILING, STREAM_FINISHED } state;
    enum nk_err status_err;
    grpc_slice status_text;

    /* The call is freed when it is closed, and has no operation, watch or request left. */
    bool is_receiving;
    bool is_sending;
    bool is_closed;
    bool has_watch;
    bool is_half_closed;
    bool has_sent_metadata;
    struct nk_list requests;
    size_t request_count;

    /* The unsent responses, the one that is being sent or NULL, and the memory of both. */
    struct nk_list responses;
    struct response *current;
    size_t output_bytes;
};

static struct gateway *gateway_of(const struct etcd_call *call)
{
    return call->base.worker->frontend->gateway;
}

static void lock_call(struct etcd_call *call)
{
    nk_mutex_lock(&call->lock);
}

/* ---- Sending ---- */

static void queue_response(struct etcd_call *call, grpc_byte_buffer *buffer)
{
    struct response *response = nk_alloc(sizeof *response);
    response->buffer = buffer;
    response->size = grpc_byte_buffer_length(buffer);
    nk_list_append(&call->responses, &response->link);
    call->output_bytes += response->size + RESPONSE_OVERHEAD_BYTES;
}

static void free_response(struct etcd_call *call, struct response *response)
{
    if (call->has_watch) {
        gateway_watch_consumed(gateway_of(call), &call->watch, response->size);
    }
    call->output_bytes -= response->size + RESPONSE_OVERHEAD_BYTES;
    nk_list_remove(&response->link);
    grpc_byte_buffer_destroy(response->buffer);
    nk_free(response);
}

/* Makes the status the next thing to send. A client resumes after the last response that it has
 * received, so the queued responses are not needed. */
static void fail_call(struct etcd_call *call, enum nk_err err, const char *text)
{
    if (call->state == STREAM_OPEN) {
        call->state = STREAM_FAILING;
        frontend_call_translate(&call->base, &err, &text);
        call->status_err = err;
        call->status_text = grpc_slice_from_copied_string(text);
    }
}

/* Removes the requests that are done and have no earlier request in progress. */
static void collect_results(struct etcd_call *call)
{
    struct stream_request *request;
    while ((request = NK_LIST_FIRST(struct stream_request, &call->requests, link)) != NULL &&
           request->is_done) {
        if (request->base.err != NK_OK) {
            fail_call(call, request->base.err, request->base.text);
        } else if (request->response != NULL) {
            queue_response(call, request->response);
        }
        nk_charge_remove(&call->base.stream.charge, request->charged_bytes);
        nk_list_remove(&request->link);
        call->request_count--;
        nk_free(request);
    }
}

static void send_next(struct etcd_call *call)
{
    struct frontend_batch batch = {0};
    if (!call->has_sent_metadata) {
        call->has_sent_metadata = true;
        frontend_batch_send_metadata(&batch, NULL);
    }
    if (call->state == STREAM_OPEN && !nk_list_empty(&call->responses)) {
        call->current = NK_LIST_FIRST(struct response, &call->responses, link);
        nk_list_remove(&call->current->link);
        frontend_batch_send_message(&batch, call->current->buffer);
    } else if (call->state == STREAM_FAILING ||
               (call->is_half_closed && !call->has_watch && call->request_count == 0)) {
        call->state = STREAM_FINISHED;
        frontend_batch_send_status(&batch, call->status_err, &call->status_text, NULL);
    }
    if (batch.count > 0) {
        call->is_sending = true;
        atomic_store(&call->base.is_waiting, true);
        frontend_batch_start(&batch, call->base.grpc, &call->sent_tag);
        nk_poller_wake(&call->base.worker->poller);
    }
}

/* The requests of a Watch stream depend on each other. Keep-alives run concurrently, because each
 * of them waits for a log entry. */
static bool can_receive(const struct etcd_call *call)
{
    size_t count_max = call->op == GATEWAY_OP_ETCD_WATCH ? 1 : FRONTEND_CONNECTION_CALLS_MAX;
    return call->state == STREAM_OPEN && !call->is_receiving && !call->is_half_closed &&
           call->request_count < count_max;
}

/* Starts the operations that are due, unlocks the call, and frees it if nothing refers to it. */
static void update_and_unlock(struct etcd_call *call)
{
    collect_results(call);
    if (call->state != STREAM_OPEN) {
        NK_LIST_FOR_EACH_SAFE (struct response, response, &call->responses, link) {
            free_response(call, response);
        }
    }
    if (call->state != STREAM_FINISHED && !call->is_sending) {
        send_next(call);
    }
    nk_charge_set_output(&call->base.stream.charge, call->output_bytes);
    if (can_receive(call)) {
        call->is_receiving = true;
        frontend_receive_message(call->base.grpc, &call->received, &call->received_tag);
        nk_poller_wake(&call->base.worker->poller);
    }
    bool is_unused = call->is_closed && !call->is_receiving && !call->is_sending &&
                     !call->has_watch && call->request_count == 0;
    nk_mutex_unlock(&call->lock);
    if (is_unused) {
        nk_mutex_deinit(&call->lock);
        grpc_slice_unref(call->status_text);
        frontend_call_free(&call->base);
    }
}

/* ---- Callbacks of the gateway ---- */

static void request_done(struct gateway_request *base)
{
    struct stream_request *request = NK_CONTAINER_OF(base, struct stream_request, base);
    struct etcd_call *call = request->call;
    if (base->err == NK_OK && base->response.size > 0) {
        request->response = frontend_copy_to_buffer(base->response);
    }
    lock_call(call);
    request->is_done = true;
    update_and_unlock(call);
}

static void watch_changed(struct gateway_watch *watch, struct nk_bytes response)
{
    struct etcd_call *call = NK_CONTAINER_OF(watch, struct etcd_call, watch);
    grpc_byte_buffer *buffer = frontend_copy_to_buffer(response);
    lock_call(call);
    queue_response(call, buffer);
    update_and_unlock(call);
}

static void watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct etcd_call *call = NK_CONTAINER_OF(watch, struct etcd_call, watch);
    lock_call(call);
    call->has_watch = false;
    fail_call(call, err, watch->text);
    update_and_unlock(call);
}

/* ---- Events of gRPC ---- */

static void submit_message(struct etcd_call *call, struct nk_bytes message)
{
    struct stream_request *request = nk_alloc_zero(1, sizeof *request + message.size);
    if (message.size > 0) {
        memcpy(request->message, message.data, message.size);
    }
    request->call = call;
    request->charged_bytes = GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * message.size;
    request->base.op = call->op;
    request->base.caller = call->base.caller;
    request->base.message = nk_bytes_of(request->message, message.size);
    request->base.deadline_us = UINT64_MAX;
    request->base.done = request_done;
    request->base.stream = &call->watch;

    /* The request is charged to the stream, whose account may be freed before the request is. */
    request->base.caller.account = NULL;
    nk_charge_add(&call->base.stream.charge, request->charged_bytes);

    lock_call(call);
    nk_list_append(&call->requests, &request->link);
    call->request_count++;
    nk_mutex_unlock(&call->lock);
    call->base.worker->has_requests |= gateway_enqueue(gateway_of(call), &request->base);
}

static void message_received(struct frontend_tag *tag, bool ok)
{
    /* The payload is NULL if the client has half-closed the stream or the stream has failed. */
    (void)ok;
    struct etcd_call *call = NK_CONTAINER_OF(tag, struct etcd_call, received_tag);
    bool has_message = call->received != NULL;
    if (has_message) {
        frontend_call_read(&call->base, call->received);
        call->received = NULL;
        if (!call->is_closed) {
            submit_message(call, call->base.message);
        }
        frontend_call_drop_message(&call->base);
    }
    lock_call(call);
    call->is_receiving = false;
    call->is_half_closed = !has_message;
    update_and_unlock(call);
}

static void message_sent(struct frontend_tag *tag, bool ok)
{
    struct etcd_call *call = NK_CONTAINER_OF(tag, struct etcd_call, sent_tag);
    lock_call(call);
    call->is_sending = false;
    atomic_store(&call->base.is_waiting, false);
    if (call->current != NULL) {
        free_response(call, call->current);
        call->current = NULL;
    }
    if (!ok) {
        fail_call(call, NK_CANCELLED, "the client canceled the call");
    }
    update_and_unlock(call);
}

static void call_closed(struct frontend_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct etcd_call *call = NK_CONTAINER_OF(tag, struct etcd_call, closed_tag);
    lock_call(call);
    frontend_call_finish(&call->base);
    call->is_closed = true;
    call->state = STREAM_FINISHED;
    NK_LIST_FOR_EACH (struct stream_request, request, &call->requests, link) {
        gateway_cancel(gateway_of(call), &request->base);
    }
    if (call->has_watch) {
        gateway_watch_close(gateway_of(call), &call->watch);
    }
    update_and_unlock(call);
}

static void start_stream(struct frontend_call *base, enum gateway_op op)
{
    if (!frontend_call_authorize(base)) {
        return;
    }
    struct etcd_call *call = NK_CONTAINER_OF(base, struct etcd_call, base);
    call->op = op;
    call->received_tag.event = message_received;
    call->sent_tag.event = message_sent;
    call->closed_tag.event = call_closed;
    nk_mutex_init(&call->lock);
    call->status_text = grpc_empty_slice();
    nk_list_init(&call->requests);
    nk_list_init(&call->responses);
    gateway_caller_forget_proof(&base->caller);
    frontend_receive_close(base->grpc, &call->canceled, &call->closed_tag);
    if (op == GATEWAY_OP_ETCD_WATCH) {
        call->has_watch = true;
        call->watch.kind = GATEWAY_WATCH_ETCD;
        call->watch.caller = base->caller;
        call->watch.requires_leader = base->requires_leader;
        call->watch.changed = watch_changed;
        call->watch.closed = watch_closed;
        gateway_watch_open(gateway_of(call), &call->watch);
    }
    lock_call(call);
    update_and_unlock(call);
}

static void start_watch(struct frontend_call *base)
{
    start_stream(base, GATEWAY_OP_ETCD_WATCH);
}

static void start_keep_alive(struct frontend_call *base)
{
    start_stream(base, GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE);
}

const struct frontend_handler frontend_etcd_watch_handler = {
    .call_bytes = sizeof(struct etcd_call),
    .start = start_watch,
};

const struct frontend_handler frontend_etcd_keep_alive_handler = {
    .call_bytes = sizeof(struct etcd_call),
    .start = start_keep_alive,
};
