/* Admission, request decoding and replies shared by all call types. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>
#include <grpc/byte_buffer_reader.h>
#include <grpc/support/time.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"

/* The gateway's deadline is earlier than the client's by up to this margin, so that a descriptive
 * error reaches the client before the client times out. */
#define DEADLINE_MARGIN_US_MAX  ((uint64_t)(20 * NK_US_PER_MS))

/* The margin is at most one eighth of the client's remaining time. */
#define DEADLINE_MARGIN_DIVISOR 8

struct reply {
    struct rpc_tag tag;
    struct gateway_grpc *frontend;
    grpc_call *call;
    grpc_byte_buffer *message;
    grpc_slice text;
    int canceled;
};

static void reply_sent(struct rpc_tag *tag, bool ok);

void rpc_queue_ref(struct gateway_grpc *frontend)
{
    atomic_fetch_add(&frontend->ref_count, 1);
}

void rpc_queue_unref(struct gateway_grpc *frontend)
{
    if (atomic_fetch_sub(&frontend->ref_count, 1) == 1) {
        grpc_completion_queue_shutdown(frontend->queue);
    }
}

void rpc_incoming_request(struct rpc_incoming *incoming, struct rpc_endpoint *endpoint,
                          void (*event)(struct rpc_tag *tag, bool ok))
{
    struct gateway_grpc *frontend = endpoint->frontend;
    incoming->tag.event = event;
    incoming->endpoint = endpoint;
    incoming->call = NULL;
    incoming->payload = NULL;
    grpc_metadata_array_init(&incoming->metadata);
    rpc_queue_ref(frontend);
    rpc_tsan_release(&incoming->tag);
    grpc_call_error error = grpc_server_request_registered_call(
        frontend->server, endpoint->handle, &incoming->call, &incoming->deadline,
        &incoming->metadata, endpoint->method->has_payload ? &incoming->payload : NULL,
        frontend->queue, frontend->queue, &incoming->tag);
    NK_ASSERT(error == GRPC_CALL_OK);
}

static bool can_admit_public_stream(const struct rpc_incoming *incoming)
{
    const struct gateway_grpc *frontend = incoming->endpoint->frontend;
    size_t host_count = nk_host_table_count(&frontend->public_by_host, &incoming->peer);
    size_t count_max =
        nk_min_size(GATEWAY_GRPC_PUBLIC_STREAMS_MAX, frontend->options.inflight_max / 8);
    return frontend->public_count < count_max &&
           (host_count < count_max / 2 || nk_endpoint_is_localhost(&incoming->peer));
}

bool rpc_host_is_full(const struct nk_host_table *hosts, const struct nk_endpoint *peer,
                      size_t count_max)
{
    return nk_host_table_count(hosts, peer) >= count_max - count_max / 4 &&
           !nk_endpoint_is_localhost(peer);
}

bool rpc_incoming_admit(struct rpc_incoming *incoming, bool ok)
{
    struct gateway_grpc *frontend = incoming->endpoint->frontend;
    const struct rpc_method *method = incoming->endpoint->method;
    if (!ok) {
        rpc_queue_unref(frontend);
        return false;
    }
    atomic_fetch_add(&frontend->arrived_count, 1);
    method->request_call(incoming->endpoint);
    incoming->peer = rpc_peer_address(incoming->call);
    if (method->public_stream && !can_admit_public_stream(incoming)) {
        static const char text[] = "OVERLOADED: too many health and reflection streams are open";
        nk_audit(frontend->options.audit, &(struct nk_audit_event){.check = NK_AUDIT_LIMIT,
                                                                   .address = incoming->peer,
                                                                   .action = method->name,
                                                                   .reason = text});
        rpc_reply(frontend, incoming->call, NULL, NK_BUSY, text);
        return false;
    }
    if (rpc_host_is_full(&frontend->calls_by_host, &incoming->peer,
                         frontend->options.inflight_max)) {
        rpc_reply(frontend, incoming->call, NULL, NK_BUSY,
                  "OVERLOADED: this client host has too many calls in progress");
        return false;
    }
    if (!rpc_admit(frontend, incoming->call, !method->has_payload || incoming->payload != NULL)) {
        return false;
    }
    (void)nk_host_table_acquire(&frontend->calls_by_host, &incoming->peer);
    if (method->public_stream) {
        frontend->public_count++;
        (void)nk_host_table_acquire(&frontend->public_by_host, &incoming->peer);
    }
    return true;
}

void rpc_incoming_finish(struct rpc_incoming *incoming)
{
    struct gateway_grpc *frontend = incoming->endpoint->frontend;
    NK_ASSERT(frontend->open_count > 0);
    frontend->open_count--;
    nk_host_table_release(&frontend->calls_by_host, &incoming->peer);
    if (incoming->endpoint->method->public_stream) {
        frontend->public_count--;
        nk_host_table_release(&frontend->public_by_host, &incoming->peer);
    }
}

bool rpc_admit(struct gateway_grpc *frontend, grpc_call *call, bool is_complete)
{
    if (!is_complete) {
        rpc_reply(frontend, call, NULL, NK_INVALID, "the request message is incomplete");
        return false;
    }
    /* Enforce the concurrency limit here, because gRPC queues calls without bound. */
    if (frontend->open_count >= frontend->options.inflight_max) {
        rpc_reply(frontend, call, NULL, NK_BUSY, "OVERLOADED: too many calls are in progress");
        return false;
    }
    frontend->open_count++;
    return true;
}

void rpc_incoming_release(struct rpc_incoming *incoming)
{
    grpc_metadata_array_destroy(&incoming->metadata);
    if (incoming->payload != NULL) {
        grpc_byte_buffer_destroy(incoming->payload);
        incoming->payload = NULL;
    }
}

bool rpc_read_message(grpc_byte_buffer *payload, grpc_slice *out_slice,
                      struct nk_bytes *out_message)
{
    grpc_byte_buffer_reader reader;
    grpc_slice *first = NULL;
    grpc_slice *second = NULL;
    *out_slice = grpc_empty_slice();
    *out_message = nk_bytes_of(NULL, 0);
    if (!grpc_byte_buffer_reader_init(&reader, payload)) {
        return false;
    }
    bool has_first = grpc_byte_buffer_reader_peek(&reader, &first) != 0;
    bool has_second = has_first && grpc_byte_buffer_reader_peek(&reader, &second) != 0;
    grpc_byte_buffer_reader_destroy(&reader);
    if (has_second) {
        if (!grpc_byte_buffer_reader_init(&reader, payload)) {
            return false;
        }
        *out_slice = grpc_byte_buffer_reader_readall(&reader);
        grpc_byte_buffer_reader_destroy(&reader);
        first = out_slice;
    }
    if (has_first) {
        *out_message = nk_bytes_of(GRPC_SLICE_START_PTR(*first), GRPC_SLICE_LENGTH(*first));
    }
    return true;
}

grpc_byte_buffer *rpc_copy_to_buffer(struct nk_bytes bytes)
{
    grpc_slice slice = grpc_slice_malloc(bytes.size);
    if (bytes.size > 0) {
        memcpy(GRPC_SLICE_START_PTR(slice), bytes.data, bytes.size);
    }
    grpc_byte_buffer *buffer = grpc_raw_byte_buffer_create(&slice, 1);
    grpc_slice_unref(slice);
    return buffer;
}

uint64_t rpc_deadline_us(const struct gateway_grpc *frontend, gpr_timespec deadline)
{
    if (gpr_time_cmp(deadline, gpr_inf_future(deadline.clock_type)) == 0) {
        return UINT64_MAX;
    }
    gpr_timespec remaining = gpr_time_sub(gpr_convert_clock_type(deadline, GPR_CLOCK_MONOTONIC),
                                          gpr_now(GPR_CLOCK_MONOTONIC));
    uint64_t remaining_us = remaining.tv_sec < 0 ? 0
                                                 : (uint64_t)remaining.tv_sec * NK_US_PER_SEC +
                                                       (uint64_t)remaining.tv_nsec / 1000;
    uint64_t margin_us = nk_min_u64(remaining_us / DEADLINE_MARGIN_DIVISOR, DEADLINE_MARGIN_US_MAX);
    return nk_mono_us(&frontend->options.clock) + remaining_us - margin_us;
}

void rpc_reply(struct gateway_grpc *frontend, grpc_call *call, grpc_byte_buffer *message,
               enum nk_err err, const char *text)
{
    struct reply *reply = nk_alloc_zero(1, sizeof *reply);
    reply->tag.event = reply_sent;
    reply->frontend = frontend;
    reply->call = call;
    reply->message = message;
    reply->text = grpc_slice_from_copied_string(text);
    struct rpc_batch batch = {0};
    rpc_batch_send_metadata(&batch, NULL);
    if (message != NULL) {
        rpc_batch_send_message(&batch, message);
    }
    rpc_batch_send_status(&batch, err, &reply->text, NULL);
    rpc_batch_receive_close(&batch, &reply->canceled);
    rpc_batch_start(&batch, call, &reply->tag);
}

static void reply_sent(struct rpc_tag *tag, bool ok)
{
    /* A failure only means that the client has disconnected. */
    (void)ok;
    struct reply *reply = NK_CONTAINER_OF(tag, struct reply, tag);
    if (reply->message != NULL) {
        grpc_byte_buffer_destroy(reply->message);
    }
    grpc_slice_unref(reply->text);
    grpc_call_unref(reply->call);
    rpc_queue_unref(reply->frontend);
    nk_free(reply);
}
