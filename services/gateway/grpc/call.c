/* The life of a call apart from its method: arrival, admission, stalls and cancellation. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>
#include <grpc/byte_buffer_reader.h>
#include <grpc/support/time.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/utf8.h"
#include "services/gateway/etcd/errors.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/request/status.h"

/* The gateway's deadline is earlier than the client's by up to this margin, so that a descriptive
 * error reaches the client before the client times out. */
#define DEADLINE_MARGIN_US_MAX  ((uint64_t)(20 * NK_US_PER_MS))

/* The margin is at most one eighth of the client's remaining time. */
#define DEADLINE_MARGIN_DIVISOR 8

static void call_arrived(struct frontend_tag *tag, bool ok);

void frontend_queue_ref(struct frontend_worker *worker)
{
    worker->ref_count++;
}

void frontend_queue_unref(struct frontend_worker *worker)
{
    if (--worker->ref_count == 0) {
        grpc_completion_queue_shutdown(worker->queue);
        nk_poller_wake(&worker->poller);
    }
}

static struct http2_connection *connection_of(const struct frontend_call *call)
{
    return http2_connections_find(&call->worker->connections, call->connection_id);
}

/* Returns the result of gateway_authorize for the permission that every user has. */
static enum nk_err check_credentials(const struct frontend_call *call,
                                     char out_message[static GATEWAY_TEXT_BYTES_MAX])
{
    struct nk_text text;
    nk_text_init(&text, out_message, GATEWAY_TEXT_BYTES_MAX);
    return gateway_authorize(call->worker->frontend->gateway, &call->caller,
                             GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0}, &text);
}

/* ---- Arrival ---- */

void frontend_request_call(struct frontend_endpoint *endpoint)
{
    struct frontend_worker *worker = endpoint->worker;
    struct frontend_call *call =
        nk_alloc_zero(1, endpoint->method.needs_authority ? worker->unregistered_call_bytes
                                                          : endpoint->method.handler->call_bytes);
    call->worker = worker;
    call->endpoint = endpoint;
    call->method = &endpoint->method;
    call->tag.event = call_arrived;
    call->message_copy = grpc_empty_slice();
    nk_list_init(&call->link);
    grpc_call_details_init(&call->details);
    grpc_metadata_array_init(&call->metadata);
    frontend_queue_ref(worker);
    grpc_call_error error =
        endpoint->method.needs_authority
            ? grpc_server_request_call(worker->server, &call->grpc, &call->details, &call->metadata,
                                       worker->queue, worker->queue, &call->tag)
            : grpc_server_request_registered_call(worker->server, endpoint->handle, &call->grpc,
                                                  &call->details.deadline, &call->metadata, NULL,
                                                  worker->queue, worker->queue, &call->tag);
    NK_ASSERT(error == GRPC_CALL_OK);
}

/* Reads the credentials of a call, and returns its connection or NULL. */
static struct http2_connection *read_metadata(struct frontend_call *call, uint32_t *out_stream_id)
{
    struct gateway_caller *caller = &call->caller;
    bool has_id = false;
    for (size_t i = 0; i < call->metadata.count; i++) {
        struct nk_bytes key = frontend_bytes_of(&call->metadata.metadata[i].key);
        struct nk_bytes value = frontend_bytes_of(&call->metadata.metadata[i].value);
        if (nk_bytes_equal(key, nk_bytes_of_string("authorization"))) {
            /* A duplicate header makes the token invalid. */
            bool is_first = caller->token[0] == '\0';
            nk_token_of_header(nk_bytes_of(value.data, is_first ? value.size : 0), caller->token);
        } else if (call->method->is_etcd && nk_bytes_equal(key, nk_bytes_of_string("token"))) {
            bool is_first = caller->token[0] == '\0';
            nk_token_of_text(nk_bytes_of(value.data, is_first ? value.size : 0), caller->token);
        } else if (call->method->is_etcd && nk_bytes_equal(key, nk_bytes_of_string("hasleader"))) {
            call->requires_leader = nk_bytes_equal(value, nk_bytes_of_string("true"));
        } else if (nk_bytes_equal(key, nk_bytes_of_string(NK_CLUSTER_METADATA_KEY))) {
            call->names_cluster = true;
        } else if (nk_bytes_equal(key, nk_bytes_of_string(FRAMES_ID_HEADER))) {
            /* Our own header is the last one, so it overrides any that the client sent. */
            has_id = frames_parse_id(value, &call->connection_id, out_stream_id);
        }
    }
    struct http2_connection *connection = has_id ? connection_of(call) : NULL;
    if (connection != NULL) {
        const struct nk_tls_client *certificate = &connection->base->certificate;
        static_assert(sizeof caller->certificate_name == sizeof certificate->name,
                      "a certificate name must fit");
        memcpy(caller->certificate_name, certificate->name, sizeof certificate->name);
        caller->certificate_expires_ms = certificate->expires_ms;
        caller->certificate_origin = certificate->origin;
        caller->is_grpc = true;
        caller->address = connection->base->peer;
        caller->account = connection->base->account;
    }
    return connection;
}

/* Identifies the client and opens the charge. Returns NK_UNSUPPORTED if the client's port does not
 * serve the method, and otherwise the errors of frames_call_open. */
static enum nk_err admit_call(struct frontend_call *call)
{
    struct frontend_worker *worker = call->worker;
    const struct frontend_handler *handler = call->method->handler;
    uint32_t stream_id = 0;
    struct http2_connection *connection = read_metadata(call, &stream_id);
    if (connection == NULL) {
        return NK_CANCELLED;
    }
    call->is_on_http_port = connection->base->is_transferred;
    if (call->is_on_http_port && !call->method->is_etcd) {
        return NK_UNSUPPORTED;
    }
    if (!handler->is_public && !gateway_identify(worker->frontend->gateway, &call->caller)) {
        return NK_BUSY;
    }
    if (!handler->is_public && call->caller.user != NK_USER_ID_UNKNOWN) {
        connection->caller = call->caller;
        call->frames.has_user = true;
        call->frames.is_lasting =
            handler->stream_ops != NULL || gateway_op_is_lasting(call->method->op);
    }
    enum nk_err err =
        frames_call_open(&call->frames, &connection->frames, stream_id, call->caller.account,
                         handler->charge_bytes, &worker->reclaimed);
    if (err == NK_OK) {
        nk_list_append(&worker->calls, &call->link);
    }
    return err;
}

/* Sets the method of a call that gRPC has not matched. Returns false if the method is unknown. */
static bool find_unregistered_method(struct frontend_call *call)
{
    for (size_t i = 0; i < call->worker->endpoint_count; i++) {
        const struct frontend_method *method = &call->worker->endpoints[i].method;
        if (method->needs_authority && nk_bytes_equal(frontend_bytes_of(&call->details.method),
                                                      nk_bytes_of_string(method->name))) {
            call->method = method;
            return true;
        }
    }
    return false;
}

static void reject_unknown_method(struct frontend_call *call)
{
    struct nk_bytes method = frontend_bytes_of(&call->details.method);
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    bool admin = nk_bytes_starts_with(method, nk_bytes_of_string("/norikv.v1.Admin/"));
    const char *alternative = etcd_alternative_to(method);
    nk_text_add(&text, admin                 ? "this version does not support "
                       : alternative != NULL ? "NoriKV does not support "
                                             : "unknown method ");
    nk_text_add_bytes(&text, method);
    if (alternative != NULL) {
        nk_text_printf(&text, "; %s", alternative);
    }
    nk_utf8_sanitize(memory);
    frontend_call_reply(call, NULL, NK_UNSUPPORTED, memory);
}

/* Rejects a call with invalid credentials before its message if its connection belongs to a user,
 * as that of a proxy does. The user would otherwise pay for the message. */
static bool reject_unauthenticated_call(struct frontend_call *call)
{
    struct gateway *gateway = call->worker->frontend->gateway;
    if (call->method->handler->is_public || call->method->op == GATEWAY_OP_ETCD_AUTHENTICATE ||
        call->caller.user != NK_USER_ID_UNKNOWN ||
        nk_account_user(call->caller.account) == NK_USER_ID_UNKNOWN ||
        gateway_must_wait(gateway, &call->caller, GATEWAY_PERMISSION_VIEW)) {
        return false;
    }
    char memory[GATEWAY_TEXT_BYTES_MAX];
    enum nk_err err = check_credentials(call, memory);
    if (err == NK_UNAUTHENTICATED) {
        gateway_count_rejection(gateway, &call->caller, call->method->op, err);
        frontend_call_reply(call, NULL, err, memory);
    }
    return err == NK_UNAUTHENTICATED;
}

static void start_call(struct frontend_call *call)
{
    call->is_waiting = false;
    call->frames.is_established = true;
    call->method->handler->start(call);
}

static void request_received(struct frontend_tag *tag, bool)
{
    /* A failed receive leaves the payload NULL. */
    struct frontend_call *call = NK_CONTAINER_OF(tag, struct frontend_call, tag);
    grpc_byte_buffer *payload = call->payload;
    call->payload = NULL;
    call->worker->arrived_count++;
    if (payload == NULL) {
        frontend_call_reply(call, NULL, NK_INVALID, "the request message is incomplete");
        return;
    }

    /* The last part of the message may not have fitted, although the call is not canceled yet. */
    if (call->state == FRONTEND_CALL_CANCELED || !nk_charge_grow(&call->frames.charge, 0)) {
        grpc_byte_buffer_destroy(payload);
        frontend_call_reply(call, NULL, NK_BUSY, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
        return;
    }
    frontend_call_read(call, payload);
    start_call(call);
}

static void call_arrived(struct frontend_tag *tag, bool ok)
{
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct frontend_call *call = NK_CONTAINER_OF(tag, struct frontend_call, tag);
    if (!ok) {
        frontend_call_free(call);
        return;
    }
    call->worker->arrived_count++;
    frontend_request_call(call->endpoint);
    if (call->method->needs_authority && !find_unregistered_method(call)) {
        reject_unknown_method(call);
        return;
    }
    enum nk_err err = admit_call(call);
    if (err == NK_BUSY) {
        gateway_count_rejection(call->worker->frontend->gateway, &call->caller, call->method->op,
                                err);
        frontend_call_count_rejection(call);
        frontend_call_reply(call, NULL, err, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
    } else if (err == NK_UNSUPPORTED) {
        frontend_call_reply(
            call, NULL, err,
            "this is an HTTP port, which serves only the etcd API over gRPC; use the gRPC port");
    } else if (err != NK_OK) {
        frontend_call_reply(call, NULL, err, "the connection or stream of the call is unknown");
    } else if ((err = frontend_call_check_cluster(call, reason)) != NK_OK) {
        frontend_call_reply(call, NULL, err, reason);
    } else if (!call->method->handler->has_payload) {
        start_call(call);
    } else if (!reject_unauthenticated_call(call)) {
        /* The call has not arrived completely. */
        call->worker->arrived_count--;
        call->is_waiting = true;
        call->tag.event = request_received;
        frontend_receive_message(call->grpc, &call->payload, &call->tag);
    }
}

/* ---- Messages ---- */

void frontend_call_drop_message(struct frontend_call *call)
{
    grpc_slice_unref(call->message_copy);
    call->message_copy = grpc_empty_slice();
    call->message = (struct nk_bytes){0};
}

void frontend_call_read(struct frontend_call *call, grpc_byte_buffer *payload)
{
    frontend_call_drop_message(call);
    grpc_byte_buffer_reader reader;
    int is_readable = grpc_byte_buffer_reader_init(&reader, payload);

    /* Only decompression can fail, and it is disabled. */
    NK_ASSERT(is_readable);
    call->message_copy = grpc_byte_buffer_reader_readall(&reader);
    call->message = frontend_bytes_of(&call->message_copy);
    grpc_byte_buffer_reader_destroy(&reader);
    grpc_byte_buffer_destroy(payload);
    frames_call_consume(&call->frames, call->message.size);
}

grpc_byte_buffer *frontend_copy_to_buffer(struct nk_bytes bytes)
{
    grpc_slice slice = grpc_slice_malloc(bytes.size);
    if (bytes.size > 0) {
        memcpy(GRPC_SLICE_START_PTR(slice), bytes.data, bytes.size);
    }
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

grpc_byte_buffer *frontend_move_to_buffer(struct nk_buf *bytes)
{
    grpc_slice slice = bytes->data != NULL ? grpc_slice_new(bytes->data, bytes->size, nk_free)
                                           : grpc_empty_slice();
    nk_buf_init(bytes);
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

uint64_t frontend_deadline_after(uint64_t now_us, uint64_t timeout_us)
{
    return now_us + timeout_us -
           nk_min_u64(timeout_us / DEADLINE_MARGIN_DIVISOR, DEADLINE_MARGIN_US_MAX);
}

uint64_t frontend_deadline_us(const struct frontend_call *call)
{
    gpr_timespec deadline = call->details.deadline;
    if (gpr_time_cmp(deadline, gpr_inf_future(deadline.clock_type)) == 0) {
        return UINT64_MAX;
    }
    gpr_timespec remaining = gpr_time_sub(gpr_convert_clock_type(deadline, GPR_CLOCK_MONOTONIC),
                                          gpr_now(GPR_CLOCK_MONOTONIC));
    uint64_t remaining_us = remaining.tv_sec < 0 ? 0
                                                 : (uint64_t)remaining.tv_sec * NK_US_PER_SEC +
                                                       (uint64_t)remaining.tv_nsec / 1000;
    return frontend_deadline_after(nk_mono_us(&call->worker->frontend->options.clock),
                                   remaining_us);
}

/* ---- The end of a call ---- */

void frontend_call_translate(const struct frontend_call *call, enum nk_err *err, const char **text)
{
    if (call->method->is_etcd) {
        struct etcd_error error = etcd_error_for_client(ETCD_ERROR(*err, *text), &call->caller);

        /* etcd's clients resume a watch only if it was unavailable, and not for lack of a
         * leader. */
        bool is_watch = call->method->watch_kind == GATEWAY_WATCH_ETCD;
        if (is_watch && !call->requires_leader && strcmp(error.text, ETCD_NO_LEADER.text) == 0) {
            error = etcd_error_for_client(ETCD_ERROR(NK_TIMEOUT, ""), &call->caller);
        }
        *err = is_watch && error.err == NK_BUSY ? NK_UNAVAILABLE : error.err;
        *text = error.text;
    }
}

static void reply_sent(struct frontend_tag *tag, bool)
{
    /* A failure only means that the client has disconnected. */
    struct frontend_call *call = NK_CONTAINER_OF(tag, struct frontend_call, tag);
    grpc_byte_buffer_destroy(call->payload);
    frontend_call_finish(call);
    frontend_call_free(call);
}

void frontend_call_reply(struct frontend_call *call, grpc_byte_buffer *message, enum nk_err err,
                         const char *text)
{
    frontend_call_drop_message(call);
    call->is_waiting = true;
    call->tag.event = reply_sent;
    call->payload = message;
    frontend_call_translate(call, &err, &text);
    grpc_slice details = grpc_slice_from_copied_string(text);
    struct frontend_batch batch = {0};
    frontend_batch_send_metadata(&batch, NULL);
    if (message != NULL) {
        frontend_batch_send_message(&batch, message, 0);
    }
    frontend_batch_send_status(&batch, err, &details, NULL);
    frontend_batch_receive_close(&batch, &call->canceled);
    frontend_batch_start(&batch, call->grpc, &call->tag);
    grpc_slice_unref(details);
}

bool frontend_call_authorize(struct frontend_call *call)
{
    struct gateway *gateway = call->worker->frontend->gateway;
    if (gateway_must_wait(gateway, &call->caller, GATEWAY_PERMISSION_VIEW)) {
        return true;
    }
    char memory[GATEWAY_TEXT_BYTES_MAX];
    enum nk_err err = check_credentials(call, memory);
    if (err != NK_OK) {
        frontend_call_reply(call, NULL, err, memory);
    }
    return err == NK_OK;
}

void frontend_call_count_rejection(const struct frontend_call *call)
{
    struct http2_connection *connection = connection_of(call);
    if (connection != NULL) {
        frames_count_rejection(&connection->frames, &call->frames);
    }
}

static void set_canceled_bytes(struct frontend_call *call, size_t bytes)
{
    struct http2_connection *connection =
        bytes != call->canceled_bytes ? connection_of(call) : NULL;
    if (connection != NULL) {
        http2_connection_add_canceled(connection, (int64_t)bytes - (int64_t)call->canceled_bytes);
        call->canceled_bytes = bytes;
    }
}

void frontend_call_finish(struct frontend_call *call)
{
    set_canceled_bytes(call, 0);
    nk_list_remove(&call->link);
    frames_call_close(&call->frames);
}

void frontend_call_free(struct frontend_call *call)
{
    struct frontend_worker *worker = call->worker;
    frontend_call_drop_message(call);
    grpc_call_details_destroy(&call->details);
    grpc_metadata_array_destroy(&call->metadata);
    if (call->grpc != NULL) {
        grpc_call_unref(call->grpc);
    }
    nk_free(call);
    frontend_queue_unref(worker);
}

/* ---- Stalls, reclamation and revocation ---- */

/* Cancels a call, which is the only way to end it if its client grants no flow control window. */
static void cancel_call(struct frontend_call *call, enum nk_err err, const char *text)
{
    if (call->may_have_effect) {
        err = NK_TIMEOUT;
        text = GATEWAY_CANCELED_WRITE_TEXT;
    }
    frontend_call_translate(call, &err, &text);
    call->state = FRONTEND_CALL_CANCELED;
    set_canceled_bytes(call, call->unsent_bytes);
    (void)grpc_call_cancel_with_status(call->grpc, (grpc_status_code)gateway_status_of(err)->grpc,
                                       text, NULL);
    nk_poller_wake(&call->worker->poller);
}

/* gRPC checks the size of a message only when it is complete, so a huge one exhausts the budget
 * first. The unconsumed data of a call is one message, unless it is a stream with a large
 * window. */
static void cancel_reclaimed_call(struct frontend_call *call)
{
    const struct gateway_grpc_options *options = &call->worker->frontend->options;
    uint64_t bytes = frames_call_unconsumed_bytes(&call->frames);
    if (bytes <= options->request_bytes_max || (options->adaptive_window && !call->is_waiting)) {
        cancel_call(call, NK_BUSY, "OVERLOADED: " GATEWAY_RECLAIMED_TEXT);
        return;
    }
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    nk_text_printf(&text, "Received message larger than max (at least %zu vs. %zu)", (size_t)bytes,
                   options->request_bytes_max);
    cancel_call(call, NK_RESPONSE_FULL, message);
}

void frontend_cancel_reclaimed_calls(struct frontend_worker *worker)
{
    for (struct nk_charge *charge; (charge = nk_reclaim_queue_take(&worker->reclaimed)) != NULL;) {
        cancel_reclaimed_call(NK_CONTAINER_OF(charge, struct frontend_call, frames.charge));
    }
}

/* Returns a number that increases when the client makes progress for a call. A request may have to
 * wait for the other requests of its connection. */
static uint64_t progress_of(const struct frontend_call *call)
{
    const struct http2_connection *connection =
        call->frames.is_established ? NULL : connection_of(call);
    return connection != NULL ? connection->frames.data_bytes : call->frames.progress;
}

/* Returns whether a call is waiting for its client alone. While the whole connection is blocked, a
 * call may only be waiting behind the others, and the stall timer of the connection applies. */
static bool is_stalled(const struct frontend_call *call)
{
    if (!call->is_waiting || progress_of(call) != call->checked_progress || call->since_us == 0) {
        return false;
    }
    const struct http2_connection *connection = connection_of(call);
    return connection == NULL || !connection->base->is_blocked;
}

/* Returns whether gRPC has asked the client to leave the call's connection. gRPC varies the maximum
 * age by up to a tenth. */
static bool has_old_connection(const struct frontend_call *call, uint64_t now_us)
{
    uint64_t age_us = call->worker->frontend->options.connection_age_ms * NK_US_PER_MS;
    const struct http2_connection *connection = age_us > 0 ? connection_of(call) : NULL;
    return connection != NULL && now_us > connection->opened_us + age_us + age_us / 8;
}

/* Returns whether a call is a stream that its client resumes without a loss. A waiter would lose
 * its place in the queue, and several clients of etcd never resume a stream. */
static bool is_movable_stream(const struct frontend_call *call)
{
    return call->drain != NULL && !call->method->is_etcd &&
           call->method->watch_kind != GATEWAY_WATCH_LOCK;
}

static void check_call(struct frontend_call *call, uint64_t now_us)
{
    if (is_movable_stream(call) && has_old_connection(call, now_us)) {
        call->interrupt(call, "the connection has reached its maximum age; open the stream again");
    }
    if (call->state == FRONTEND_CALL_REVOKED) {
        cancel_call(call, NK_UNAUTHENTICATED, "the credentials are no longer valid");
    }
    if (!is_stalled(call)) {
        call->checked_progress = progress_of(call);
        call->since_us = now_us;
    }
    nk_charge_set_stall(&call->frames.charge, now_us - call->since_us);
}

static void reauthorize_connection(struct gateway *gateway, struct http2_connection *connection)
{
    if (connection->caller.user != NK_USER_ID_UNKNOWN) {
        connection->caller.account = NULL;
        (void)gateway_identify(gateway, &connection->caller);
        if (connection->caller.user == NK_USER_ID_UNKNOWN) {
            nk_account_revoke(connection->base->account);
        }
    }
}

/* An Admin call that is in progress is spared, because it may itself have changed the users. */
static void reauthorize_call(struct gateway *gateway, struct frontend_call *call)
{
    if (call->method->handler->is_public || call->state != FRONTEND_CALL_LIVE ||
        (call->method->op != GATEWAY_OP_NONE && gateway_op_is_admin(call->method->op) &&
         !call->is_waiting)) {
        return;
    }
    char memory[GATEWAY_TEXT_BYTES_MAX];
    enum nk_err err = check_credentials(call, memory);

    /* A missing or stale user list is no evidence against the credentials. */
    if (err == NK_OK) {
        struct http2_connection *connection = connection_of(call);
        if (gateway_identify(gateway, &call->caller) && connection != NULL) {
            connection->caller = call->caller;
        }
        if (call->method->handler->stream_ops != NULL) {
            gateway_caller_forget_proof(&call->caller);
        }
    } else if (err != NK_UNAVAILABLE) {
        call->state = FRONTEND_CALL_REVOKED;
        if (call->drain != NULL) {
            call->drain(call, err, memory);
        }
    }
}

void frontend_check_calls(struct frontend_worker *worker, uint64_t now_us)
{
    NK_LIST_FOR_EACH (struct frontend_call, call, &worker->calls, link) {
        check_call(call, now_us);
    }
}

void frontend_stop_etcd_streams(struct frontend_worker *worker)
{
    NK_LIST_FOR_EACH (struct frontend_call, call, &worker->calls, link) {
        if (call->method->is_etcd && call->drain != NULL) {
            call->drain(call, NK_INTERRUPTED, GATEWAY_STOPPING_TEXT);
        }
    }
}

void frontend_reauthorize_calls(struct frontend_worker *worker)
{
    struct gateway *gateway = worker->frontend->gateway;

    /* The connections come first, so that a call that is still valid restores its connection. */
    size_t position = 0;
    for (struct nk_map_entry *entry;
         (entry = nk_map_next(&worker->connections.by_id, &position)) != NULL;) {
        reauthorize_connection(gateway, entry->value);
    }
    NK_LIST_FOR_EACH (struct frontend_call, call, &worker->calls, link) {
        reauthorize_call(gateway, call);
    }
}
