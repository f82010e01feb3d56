/* The event loop thread queues responses and the worker handles gRPC's events.
 * Either of them starts the next send, so a mutex protects the call. The mutex is recursive because
 * gateway_watch_open may run the `closed` callback immediately. */

#include "services/gateway/grpc/watch_call.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/request/status.h"
#include "proto/wire.h"

/* The memory of the response that ends a watch of a multiplexed call. */
#define ENDING_BYTES   (sizeof(struct response) + 2 * GATEWAY_TEXT_BYTES_MAX)

/* The field numbers of norikv.v1.MultiWatchResponse. */
#define FIELD_WATCH_ID 1
#define FIELD_RESPONSE 2
#define FIELD_LOCK     4

struct response {
    struct nk_list link;

    /* The message consists of `prefix` followed by `body`. Either may be empty. */
    grpc_slice prefix;
    struct watch_response body;

    /* The watch, or NULL if the watch has ended. */
    struct key_watch *watch;

    /* Whether the call is charged ENDING_BYTES for this response. */
    bool is_ending;
};

struct key_watch {
    struct gateway_watch base;
    struct watch_call *call;
    uint64_t id;

    /* The links in watch_call.watches and, while `responses` is not empty, in watch_call.ready. */
    struct nk_list link;
    struct nk_list ready_link;
    struct nk_list responses;
    bool is_canceled;

    /* The bytes of base.message. */
    uint8_t request[];
};

static void lock_call(struct watch_call *call)
{
    (void)pthread_mutex_lock(&call->lock);
}

/* ---- Responses ---- */

static struct response *new_response(size_t prefix_size)
{
    struct response *response = nk_alloc_zero(1, sizeof *response);
    nk_list_init(&response->link);
    response->prefix = grpc_slice_malloc(prefix_size);
    return response;
}

/* Returns a copy of `start` followed by a reference to `body`, and wraps them in a
 * MultiWatchResponse if necessary. */
static struct response *new_watch_response(struct key_watch *watch, struct nk_bytes start,
                                           const struct watch_response *body)
{
    uint8_t header[2 * WIRE_HEADER_BYTES_MAX];
    size_t header_size = 0;
    if (watch->call->is_multiplexed) {
        header_size = wire_put_header(header, FIELD_WATCH_ID, WIRE_VARINT, watch->id);
        uint32_t field = watch->base.kind == GATEWAY_WATCH_LOCK ? FIELD_LOCK : FIELD_RESPONSE;
        header_size +=
            wire_put_header(header + header_size, field, WIRE_BYTES, start.size + body->size);
    }
    struct response *response = new_response(header_size + start.size);
    memcpy(GRPC_SLICE_START_PTR(response->prefix), header, header_size);
    if (start.size > 0) {
        memcpy(GRPC_SLICE_START_PTR(response->prefix) + header_size, start.data, start.size);
    }
    response->body = watch_response_clone(body);
    response->watch = watch;
    return response;
}

static void unref_slice_buffer(void *buffer)
{
    watch_buffer_unref(buffer);
}

/* Returns the message for gRPC without copying the body. Each slice holds a reference, because gRPC
 * may use it after the send has completed. */
static grpc_byte_buffer *new_byte_buffer(const struct response *response)
{
    grpc_slice *slices = nk_alloc((1 + response->body.part_count) * sizeof *slices);
    size_t count = 0;
    if (!GRPC_SLICE_IS_EMPTY(response->prefix)) {
        slices[count++] = grpc_slice_ref(response->prefix);
    }
    for (size_t i = 0; i < response->body.part_count; i++) {
        struct watch_buffer *part = watch_buffer_ref(response->body.parts[i]);
        slices[count++] =
            grpc_slice_new_with_user_data(part->data, part->size, unref_slice_buffer, part);
    }
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(slices, count);
    for (size_t i = 0; i < count; i++) {
        grpc_slice_unref(slices[i]);
    }
    nk_free(slices);
    return buffer;
}

static struct response *new_ending(uint64_t id, enum nk_err err, const char *text)
{
    Norikv__V1__WatchEnd end = NORIKV__V1__WATCH_END__INIT;
    end.code = gateway_status_of(err)->grpc;

    /* The cast is safe, because protobuf-c does not modify a message when packing it. */
    end.message = (char *)(uintptr_t)text;
    Norikv__V1__MultiWatchResponse message = NORIKV__V1__MULTI_WATCH_RESPONSE__INIT;
    message.watch_id = id;
    message.update_case = NORIKV__V1__MULTI_WATCH_RESPONSE__UPDATE_END;
    message.end = &end;
    struct response *response = new_response(protobuf_c_message_get_packed_size(&message.base));
    (void)protobuf_c_message_pack(&message.base, GRPC_SLICE_START_PTR(response->prefix));
    return response;
}

static void free_response(struct watch_call *call, struct response *response)
{
    if (response->watch != NULL) {
        gateway_watch_consumed(call->base.worker->frontend->gateway, &response->watch->base,
                               response->body.size);
    }
    if (response->is_ending) {
        nk_charge_remove(&call->base.stream.charge, ENDING_BYTES);
    }
    nk_list_remove(&response->link);
    grpc_slice_unref(response->prefix);
    watch_response_deinit(&response->body);
    nk_free(response);
}

static void free_responses(struct watch_call *call, struct nk_list *responses)
{
    NK_LIST_FOR_EACH_SAFE (struct response, response, responses, link) {
        free_response(call, response);
    }
}

/* Dequeues the next response to send, or returns NULL. */
static struct response *take_next_response(struct watch_call *call)
{
    struct response *response = NK_LIST_FIRST(struct response, &call->endings, link);
    struct key_watch *watch = NK_LIST_FIRST(struct key_watch, &call->ready, ready_link);
    if (response != NULL) {
        nk_list_remove(&response->link);
    } else if (watch != NULL) {
        response = NK_LIST_FIRST(struct response, &watch->responses, link);
        nk_list_remove(&response->link);
        nk_list_remove(&watch->ready_link);
        if (!nk_list_empty(&watch->responses)) {
            nk_list_append(&call->ready, &watch->ready_link);
        }
    }
    return response;
}

/* ---- Sending ---- */

static void cancel_watch(struct key_watch *watch)
{
    if (!watch->is_canceled) {
        watch->is_canceled = true;
        gateway_watch_close(watch->call->base.worker->frontend->gateway, &watch->base);
    }
}

static void set_status(struct watch_call *call, enum nk_err err, const char *text)
{
    call->status_err = err;
    grpc_slice_unref(call->status_text);
    call->status_text = grpc_slice_from_copied_string(text);
}

/* Finishes the call without sending the queued responses. */
static void finish_call(struct watch_call *call, enum nk_err err, const char *text)
{
    if (call->state != CALL_OPEN && call->state != CALL_DRAINING) {
        return;
    }
    call->state = CALL_FINISHING;
    set_status(call, err, text);
    free_responses(call, &call->endings);
    NK_LIST_FOR_EACH (struct key_watch, watch, &call->watches, link) {
        cancel_watch(watch);
    }
}

/* Finishes the call after the last response of its watches, all of which must be about to end. */
static void drain_call(struct watch_call *call, enum nk_err err, const char *text)
{
    if (call->state == CALL_OPEN) {
        call->state = CALL_DRAINING;
        set_status(call, err, text);
        call->has_drained = true;
        atomic_fetch_add(&call->base.worker->draining_watch_call_count, 1);
    }
}

/* Starts sending the next response or the status, unless a batch is in flight. */
static void send_next(struct watch_call *call)
{
    if (call->is_sending || call->state == CALL_FINISHED) {
        return;
    }
    if (nk_list_empty(&call->watches) && nk_list_empty(&call->endings)) {
        if (call->state == CALL_DRAINING) {
            call->state = CALL_FINISHING;
        } else if (call->is_released) {
            finish_call(call, NK_OK, "");
        }
    }
    bool sends_status = call->state == CALL_FINISHING;
    call->current = sends_status ? NULL : take_next_response(call);

    /* Some clients of a bidirectional call send nothing until they have received the metadata, and
     * a waiter for a lock may not receive a response for a long time. */
    bool needs_metadata =
        !call->metadata_sent &&
        (call->is_multiplexed || call->base.method->watch_kind == GATEWAY_WATCH_LOCK);
    if (!sends_status && call->current == NULL && !needs_metadata) {
        return;
    }
    struct frontend_batch batch = {0};
    if (!call->metadata_sent) {
        frontend_batch_send_metadata(&batch, NULL);
        call->metadata_sent = true;
    }
    if (call->current != NULL) {
        call->buffer = new_byte_buffer(call->current);
        frontend_batch_send_message(&batch, call->buffer);
    } else if (sends_status) {
        frontend_batch_send_status(&batch, call->status_err, &call->status_text, NULL);
        call->state = CALL_FINISHED;
    }
    call->is_sending = true;
    atomic_store(&call->base.is_waiting, true);
    frontend_batch_start(&batch, call->base.grpc, &call->sent_tag);
    nk_poller_wake(&call->base.worker->poller);
}

/* Sends whatever is due, unlocks the call, and frees it if nothing refers to it any longer. */
static void flush_and_unlock(struct watch_call *call)
{
    send_next(call);
    bool is_unused =
        call->is_released && call->is_closed && !call->is_sending && nk_list_empty(&call->watches);
    (void)pthread_mutex_unlock(&call->lock);
    if (!is_unused) {
        return;
    }
    (void)pthread_mutex_destroy(&call->lock);
    nk_map_deinit(&call->by_id);
    grpc_slice_unref(call->status_text);
    frontend_call_free(&call->base);
}

static void batch_sent(struct frontend_tag *tag, bool ok)
{
    struct watch_call *call = NK_CONTAINER_OF(tag, struct watch_call, sent_tag);
    lock_call(call);
    call->is_sending = false;
    atomic_store(&call->base.is_waiting, false);
    if (call->current != NULL) {
        grpc_byte_buffer_destroy(call->buffer);
        free_response(call, call->current);
        call->current = NULL;
    }
    if (!ok) {
        finish_call(call, NK_CANCELLED, "the client canceled the call");
    }
    flush_and_unlock(call);
}

static void call_closed(struct frontend_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct watch_call *call = NK_CONTAINER_OF(tag, struct watch_call, closed_tag);
    frontend_call_finish(&call->base);
    lock_call(call);
    call->is_closed = true;
    if (call->has_drained) {
        atomic_fetch_sub(&call->base.worker->draining_watch_call_count, 1);
    }
    finish_call(call, NK_CANCELLED, "the client canceled the call");
    flush_and_unlock(call);
}

/* ---- Callbacks of the watches (event loop thread) ---- */

static void append_response(struct key_watch *watch, struct response *response)
{
    nk_list_append(&watch->responses, &response->link);
    if (!nk_list_linked(&watch->ready_link)) {
        nk_list_append(&watch->call->ready, &watch->ready_link);
    }
}

static void queue_response(struct gateway_watch *base, const struct watch_response *body)
{
    struct key_watch *watch = NK_CONTAINER_OF(base, struct key_watch, base);
    struct response *response = new_watch_response(watch, (struct nk_bytes){0}, body);
    lock_call(watch->call);
    append_response(watch, response);
    flush_and_unlock(watch->call);
}

static void replace_responses(struct gateway_watch *base, struct nk_bytes message)
{
    struct key_watch *watch = NK_CONTAINER_OF(base, struct key_watch, base);
    lock_call(watch->call);
    free_responses(watch->call, &watch->responses);
    append_response(watch, new_watch_response(watch, message, &(struct watch_response){0}));
    flush_and_unlock(watch->call);
}

static void queue_heartbeat(struct gateway_watch *base, struct nk_bytes message)
{
    struct key_watch *watch = NK_CONTAINER_OF(base, struct key_watch, base);
    lock_call(watch->call);
    if (nk_list_empty(&watch->responses)) {
        append_response(watch, new_watch_response(watch, message, &(struct watch_response){0}));
    }
    flush_and_unlock(watch->call);
}

static void watch_closed(struct gateway_watch *base, enum nk_err err)
{
    struct key_watch *watch = NK_CONTAINER_OF(base, struct key_watch, base);
    struct watch_call *call = watch->call;
    const char *text = err == NK_CANCELLED ? "the client canceled the watch" : base->text;
    lock_call(call);
    nk_list_remove(&watch->link);
    nk_list_remove(&watch->ready_link);
    uint64_t key = watch->id ^ call->id_salt;
    (void)nk_map_remove(&call->by_id, nk_map_key_u64(&key));
    if (gateway_watch_is_resumable(err) && call->state < CALL_FINISHING) {
        NK_LIST_FOR_EACH_SAFE (struct response, response, &watch->responses, link) {
            response->watch = NULL;
            nk_list_remove(&response->link);
            nk_list_append(&call->endings, &response->link);
        }
    }
    free_responses(call, &watch->responses);
    if (call->current != NULL && call->current->watch == watch) {
        call->current->watch = NULL;
    }

    /* Only key watches have last responses for which a shutdown must wait. At shutdown, one status
     * replaces the endings of all watches of a multiplexed call. */
    if (base->kind != GATEWAY_WATCH_KEYS && !call->is_multiplexed) {
        finish_call(call, err, text);
    } else if (!call->is_multiplexed ||
               (err == NK_INTERRUPTED && atomic_load(&call->base.worker->frontend->stopping))) {
        drain_call(call, err, text);
    } else if (call->state == CALL_OPEN) {
        struct response *ending = new_ending(watch->id, err, text);
        ending->is_ending = true;
        nk_charge_add(&call->base.stream.charge, ENDING_BYTES);
        nk_list_append(&call->endings, &ending->link);
    }
    nk_free(watch);
    flush_and_unlock(call);
}

/* ---- The owner's interface ---- */

/* Ends a multiplexed call even if it has no watches. */
static void drain_revoked_call(struct frontend_call *base, enum nk_err err, const char *text)
{
    struct watch_call *call = NK_CONTAINER_OF(base, struct watch_call, base);
    lock_call(call);
    drain_call(call, err, text);
    flush_and_unlock(call);
}

void watch_call_start(struct watch_call *call, bool is_multiplexed)
{
    call->is_multiplexed = is_multiplexed;
    call->closed_tag.event = call_closed;
    call->sent_tag.event = batch_sent;
    call->deadline_us = frontend_deadline_us(&call->base);
    call->id_salt = nk_mono_us(&call->base.worker->frontend->options.clock) ^ (uintptr_t)call;
    call->lock = (pthread_mutex_t)PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
    call->status_text = grpc_empty_slice();
    call->base.revoked = is_multiplexed ? drain_revoked_call : NULL;
    gateway_caller_forget_proof(&call->base.caller);
    nk_list_init(&call->watches);
    nk_list_init(&call->ready);
    nk_list_init(&call->endings);
    nk_map_init(&call->by_id);
    frontend_receive_close(call->base.grpc, &call->canceled, &call->closed_tag);
    lock_call(call);
    flush_and_unlock(call);
}

void watch_call_add(struct watch_call *call, uint64_t id, enum gateway_watch_kind kind,
                    struct nk_bytes request)
{
    uint64_t key = id ^ call->id_salt;
    lock_call(call);
    if (nk_map_get(&call->by_id, nk_map_key_u64(&key)) != NULL) {
        finish_call(call, NK_INVALID, "watch_id is already in use on this stream");
    }
    if (call->state == CALL_OPEN) {
        struct key_watch *watch = nk_alloc_zero(1, sizeof *watch + request.size);
        if (request.size > 0) {
            memcpy(watch->request, request.data, request.size);
        }
        watch->base.kind = kind;
        watch->base.message = nk_bytes_of(watch->request, request.size);
        watch->base.deadline_us = call->deadline_us;
        watch->base.caller = call->base.caller;
        watch->base.responded = queue_response;
        watch->base.changed = replace_responses;
        watch->base.heartbeat = queue_heartbeat;
        watch->base.closed = watch_closed;
        watch->call = call;
        watch->id = id;
        nk_list_init(&watch->ready_link);
        nk_list_init(&watch->responses);
        nk_list_append(&call->watches, &watch->link);
        if (call->is_multiplexed) {
            (void)nk_map_put(&call->by_id, nk_map_key_u64(&key), watch);
        }
        gateway_watch_open(call->base.worker->frontend->gateway, &watch->base);
    }
    flush_and_unlock(call);
}

void watch_call_cancel(struct watch_call *call, uint64_t id)
{
    uint64_t key = id ^ call->id_salt;
    lock_call(call);
    struct key_watch *watch = nk_map_get(&call->by_id, nk_map_key_u64(&key));
    if (watch != NULL) {
        cancel_watch(watch);
    }
    flush_and_unlock(call);
}

void watch_call_fail(struct watch_call *call, enum nk_err err, const char *text)
{
    lock_call(call);
    finish_call(call, err, text);
    flush_and_unlock(call);
}

void watch_call_release(struct watch_call *call)
{
    lock_call(call);
    call->is_released = true;
    flush_and_unlock(call);
}
