/* The body of a call has one message, or any number of messages if the method is a stream. They
 * become gateway_requests, one at a time. A Watch stream also has a gateway_watch, which produces
 * all of its responses. The first error ends the call.
 *
 * The event loop thread only queues the packed responses. The HTTP thread encodes one chunk at a
 * time when the client is ready for it, so a response needs no more memory than it does in gRPC.
 * Only the HTTP thread submits and cancels, and it submits without the mutex, because the gateway
 * may then run a callback at once. */

#include "services/gateway/http/etcd_call.h"

#include "common/base/alloc.h"
#include "common/data_json/data_json.h"
#include "common/service/mutex.h"
#include "proto/wire.h"

#include "services/gateway/http/call.h"

/* Some clients parse each HTTP chunk of a watch as JSON, and libmicrohttpd divides a chunk that
 * exceeds its buffer, which has at least 7 KiB. JSON is up to six times as large as the packed
 * events. */
#define WATCH_BATCH_BYTES_MAX ((size_t)NK_KIB)

struct response {
    struct nk_list link;
    struct nk_buf packed;
};

struct etcd_call {
    struct gateway *gateway;
    const struct http_etcd_route *route;
    struct gateway_caller caller;
    struct gateway_request request;
    struct gateway_watch watch;

    /* The HTTP response, the watch and a request in progress each hold one reference. */
    _Atomic int ref_count;

    /* The output of nk_etcd_json_read, and the position of the next message in it. */
    struct nk_buf messages;
    size_t position;

    /* Protects the remaining fields. */
    struct nk_mutex lock;

    /* `exchange` is NULL once the HTTP response has started, and `stream` is NULL until then. */
    struct nk_http_exchange *exchange;
    struct nk_http_stream *stream;
    bool has_request;

    /* The unsent responses, oldest first. `writer` is encoding the first if `is_writing` is set. */
    struct nk_list responses;
    struct nk_etcd_json_writer writer;
    bool is_writing;

    /* The error for the client. */
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
};

static void wake_client(struct etcd_call *call);

/* Observe is served like a Watch stream with one request. */
static bool is_watch(const struct etcd_call *call)
{
    return call->route->op == GATEWAY_OP_ETCD_WATCH || call->route->op == GATEWAY_OP_ETCD_OBSERVE;
}

static void lock_call(struct etcd_call *call)
{
    nk_mutex_lock(&call->lock);
}

static void unlock_call(struct etcd_call *call)
{
    nk_mutex_unlock(&call->lock);
}

/* The responses of a watch are charged to the watch. Other calls queue at most one large response,
 * which the gateway has charged to the exchange. Takes the memory of `packed`. */
static void queue_response(struct etcd_call *call, struct nk_buf *packed)
{
    struct response *response = nk_alloc(sizeof *response);
    response->packed = *packed;
    nk_buf_init(packed);
    nk_list_init(&response->link);
    nk_list_append(&call->responses, &response->link);
    nk_charge_add(&call->watch.charge, sizeof *response + response->packed.capacity);
}

static void free_response(struct etcd_call *call, struct response *response)
{
    nk_charge_remove(&call->watch.charge, sizeof *response + response->packed.capacity);
    nk_list_remove(&response->link);
    nk_buf_deinit(&response->packed);
    nk_free(response);
}

static void free_responses(struct etcd_call *call)
{
    NK_LIST_FOR_EACH_SAFE (struct response, response, &call->responses, link) {
        free_response(call, response);
    }
    nk_etcd_json_writer_deinit(&call->writer);
}

static void unref_call(struct etcd_call *call)
{
    if (atomic_fetch_sub(&call->ref_count, 1) > 1) {
        return;
    }
    if (call->stream != NULL) {
        call->stream->release(call->stream);
    }
    free_responses(call);
    nk_mutex_deinit(&call->lock);
    nk_buf_deinit(&call->messages);
    nk_free(call);
}

static void fail_call(struct etcd_call *call, enum nk_err err, const char *text)
{
    if (call->err == NK_OK) {
        struct etcd_error error = etcd_error_for_client(ETCD_ERROR(err, text), &call->caller);
        call->err = error.err;
        struct nk_text copy;
        nk_text_init(&copy, call->text, sizeof call->text);
        nk_text_add(&copy, error.text);
    }
}

/* ---- Callbacks of the gateway ---- */

static void handle_request_done(struct gateway_request *request)
{
    struct etcd_call *call = NK_CONTAINER_OF(request, struct etcd_call, request);
    lock_call(call);
    call->has_request = false;
    if (request->err != NK_OK) {
        fail_call(call, request->err, request->text);
    } else if (!is_watch(call)) {
        queue_response(call, request->response_buffer);
    }
    wake_client(call);
    unlock_call(call);
    unref_call(call);
}

static void handle_watch_changed(struct gateway_watch *watch, struct nk_bytes response)
{
    struct etcd_call *call = NK_CONTAINER_OF(watch, struct etcd_call, watch);
    lock_call(call);
    if (call->err == NK_OK) {
        NK_ASSERT(response.data == watch->response_buffer->data);
        queue_response(call, watch->response_buffer);
        wake_client(call);
    }
    unlock_call(call);
}

/* Frees the unsent responses at once, because they are no longer charged. A client resumes after
 * the last response that it has received completely. */
static void handle_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct etcd_call *call = NK_CONTAINER_OF(watch, struct etcd_call, watch);
    lock_call(call);
    fail_call(call, err, watch->text);
    free_responses(call);
    wake_client(call);
    unlock_call(call);
    unref_call(call);
}

/* ---- Requests (HTTP thread) ---- */

/* `charge` is NULL for the request of a stream, because that request can outlive the exchange. */
static void submit_message(struct etcd_call *call, struct nk_bytes message,
                           struct nk_charge *charge)
{
    call->request = (struct gateway_request){
        .op = call->route->op,
        .caller = call->caller,
        .is_http = true,
        .message = message,
        .deadline_us = UINT64_MAX,
        .done = handle_request_done,
        .stream = &call->watch,
        .charge = charge,
    };
    if (charge == NULL) {
        call->request.caller.account = NULL;
    } else {
        size_t count;
        call->request.authority = call->exchange->ops->header(call->exchange, "Host", &count);
        call->request.is_on_http_port = !call->exchange->is_on_rpc_port;
    }
    atomic_fetch_add(&call->ref_count, 1);
    gateway_submit(call->gateway, &call->request);
}

/* Submits the next message of a stream, unless it must wait or there is no such message. */
static void continue_stream(struct etcd_call *call)
{
    struct wire_field message;
    lock_call(call);
    bool is_due = !call->has_request && call->err == NK_OK &&
                  wire_next(nk_buf_bytes(&call->messages), &call->position, &message) == NK_OK;
    call->has_request |= is_due;
    unlock_call(call);
    if (is_due) {
        submit_message(call, message.bytes, NULL);
    }
}

static void cancel_request(struct etcd_call *call)
{
    lock_call(call);
    if (call->has_request) {
        gateway_cancel(call->gateway, &call->request);
    }
    unlock_call(call);
}

static void cancel_exchange(struct nk_http_exchange *exchange)
{
    cancel_request(*(struct etcd_call **)exchange->state);
}

/* ---- The HTTP response ---- */

static void write_response(struct etcd_call *call, struct response *response, struct nk_buf *out)
{
    bool is_stream = http_etcd_is_stream(call->route);
    if (!call->is_writing) {
        nk_buf_append_string(out, is_stream ? "{\"result\":" : "");
        nk_etcd_json_writer_init(&call->writer, call->route->response_type,
                                 nk_buf_bytes(&response->packed));
    }
    call->is_writing = !nk_etcd_json_write_chunk(&call->writer, out);
    if (!call->is_writing) {
        nk_buf_append_string(out, is_stream ? "}\n" : "\n");
        nk_etcd_json_writer_deinit(&call->writer);
        if (is_watch(call)) {
            gateway_watch_consumed(call->gateway, &call->watch, response->packed.size);
        }
        free_response(call, response);
    }
}

/* Returns whether the call has succeeded and all of its responses have been written. */
static bool is_complete(const struct etcd_call *call)
{
    return !is_watch(call) && call->err == NK_OK && !call->has_request &&
           call->position == call->messages.size && nk_list_empty(&call->responses);
}

/* A chunk never contains parts of two responses, because some clients parse each chunk as JSON. */
static bool read_next_chunk(void *ctx, struct nk_buf *out)
{
    struct etcd_call *call = ctx;
    continue_stream(call);
    lock_call(call);
    struct response *response = NK_LIST_FIRST(struct response, &call->responses, link);
    bool has_failed = response == NULL && call->err != NK_OK;
    if (response != NULL) {
        write_response(call, response, out);
    } else if (has_failed) {
        /* The last response of a watch may have been discarded before its end. */
        nk_buf_append_string(out, call->is_writing ? "\n" : "");
        http_etcd_write_error(ETCD_ERROR(call->err, call->text), http_etcd_is_stream(call->route),
                              out);
    }
    bool has_more = !has_failed && !is_complete(call);
    unlock_call(call);
    return has_more;
}

static void handle_stream_closed(void *ctx)
{
    struct etcd_call *call = ctx;
    cancel_request(call);
    if (is_watch(call)) {
        gateway_watch_close(call->gateway, &call->watch);
    }
    unref_call(call);
}

/* Starts or wakes the HTTP response. Its status is that of the first result. The caller holds the
 * mutex. */
static void wake_client(struct etcd_call *call)
{
    if (call->exchange == NULL) {
        call->stream->wake(call->stream);
        return;
    }

    /* X-Accel-Buffering prevents nginx from holding back the events of a watch. */
    static const struct nk_http_field fields[] = {{"Cache-Control", "no-store"},
                                                  {"X-Accel-Buffering", "no"}};
    const struct nk_http_response response = {
        .status = http_etcd_status_of(ETCD_ERROR(call->err, call->text)),
        .content_type = "application/json",
        .fields = fields,
        .field_count = is_watch(call) ? 2 : 1,
    };
    const struct nk_http_stream_source source = {.read = read_next_chunk,
                                                 .closed = handle_stream_closed,
                                                 .ctx = call,
                                                 .is_finite = !is_watch(call)};
    call->stream = call->exchange->ops->respond_stream(call->exchange, &response, &source);
    call->exchange = NULL;
}

/* ---- Starting a call (HTTP thread) ---- */

static void open_watch(struct etcd_call *call, struct nk_http_exchange *exchange)
{
    size_t count;
    struct nk_bytes has_leader = exchange->ops->header(exchange, "Grpc-Metadata-hasleader", &count);
    call->watch.kind = GATEWAY_WATCH_ETCD;
    call->watch.caller = call->caller;
    call->watch.requires_leader = nk_bytes_equal(has_leader, nk_bytes_of_string("true"));
    call->watch.batch_bytes_max = WATCH_BATCH_BYTES_MAX;
    call->watch.changed = handle_watch_changed;
    call->watch.closed = handle_watch_closed;
    atomic_fetch_add(&call->ref_count, 1);
    gateway_watch_open(call->gateway, &call->watch);
}

/* The response of a watch starts at once, because the server detects a disconnect only then. */
static void start_stream(struct etcd_call *call, struct nk_http_exchange *exchange)
{
    gateway_caller_forget_proof(&call->caller);
    if (is_watch(call)) {
        open_watch(call, exchange);
    }
    continue_stream(call);
    if (is_watch(call) || call->messages.size == 0) {
        lock_call(call);
        wake_client(call);
        unlock_call(call);
    }
}

/* Parses and charges the body. For a unary method, also returns its message, which is empty if the
 * body is empty. */
static struct etcd_error read_body(struct etcd_call *call, struct nk_http_exchange *exchange,
                                   struct nk_bytes *out_message)
{
    struct nk_text reason;
    nk_text_init(&reason, call->text, sizeof call->text);
    if (!nk_etcd_json_read(call->route->request_type, exchange->body, &call->messages, &reason)) {
        return ETCD_ERROR(NK_INVALID, call->text);
    }
    struct wire_field first;
    if (!http_etcd_is_stream(call->route) &&
        wire_next(nk_buf_bytes(&call->messages), &call->position, &first) == NK_OK) {
        *out_message = first.bytes;
        if (call->position < call->messages.size) {
            return ETCD_ERROR(NK_INVALID, "the body must contain only one JSON object");
        }
    }
    if (!http_call_charge(exchange, call->messages.size)) {
        gateway_count_rejection(call->gateway, &call->caller, call->route->op, NK_BUSY);
        return ETCD_OVERLOADED;
    }
    return ETCD_OK;
}

void http_etcd_call_start(struct gateway *gateway, struct nk_http_exchange *exchange,
                          const struct http_etcd_route *route)
{
    struct etcd_call *call = nk_alloc_zero(1, sizeof *call);
    call->gateway = gateway;
    call->route = route;
    call->exchange = exchange;
    atomic_init(&call->ref_count, 1);
    nk_mutex_init(&call->lock);
    nk_list_init(&call->responses);
    http_call_read_caller(exchange, &call->caller);

    struct nk_bytes message = nk_bytes_of_string("");
    struct etcd_error error = read_body(call, exchange, &message);
    if (error.err != NK_OK) {
        http_etcd_respond_error(exchange, error);
        unref_call(call);
        return;
    }

    /* The server frees the state with the exchange, but the call can outlive the exchange. */
    exchange->state =
        memcpy(nk_alloc(sizeof(struct etcd_call *)), &call, sizeof(struct etcd_call *));
    exchange->cancel = cancel_exchange;
    exchange->cancels_on_disconnect = gateway_op_is_lasting(route->op);
    if (http_etcd_is_stream(route)) {
        start_stream(call, exchange);
    } else {
        call->has_request = true;
        submit_message(call, message, exchange->charge);
    }
}
