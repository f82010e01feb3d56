/* Admission, request decoding and replies shared by all call types. */

#include "services/gateway/grpc/internal.h"

#include <grpc/byte_buffer.h>
#include <grpc/byte_buffer_reader.h>
#include <grpc/support/time.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"
#include "services/gateway/grpc/transport/frames.h"

/* The gateway's deadline is earlier than the client's by up to this margin, so that a descriptive
 * error reaches the client before the client times out. */
#define DEADLINE_MARGIN_US_MAX  ((uint64_t)(20 * NK_US_PER_MS))

/* The margin is at most one eighth of the client's remaining time. */
#define DEADLINE_MARGIN_DIVISOR 8

/* gRPC charges each metadata entry to its memory quota until the call ends, but the quota provides
 * only NK_GATEWAY_CALL_BYTES for each call. The limit excludes the bridge's own entry. */
#define METADATA_ENTRIES_MAX    ((size_t)64)

struct reply {
    struct frontend_tag tag;
    struct frontend_worker *worker;
    grpc_call *call;
    grpc_byte_buffer *message;
    grpc_slice text;
    int canceled;
};

static void reply_sent(struct frontend_tag *tag, bool ok);

void frontend_queue_ref(struct frontend_worker *worker)
{
    atomic_fetch_add(&worker->ref_count, 1);
}

void frontend_queue_unref(struct frontend_worker *worker)
{
    if (atomic_fetch_sub(&worker->ref_count, 1) == 1) {
        grpc_completion_queue_shutdown(worker->queue);
        poller_wake(&worker->poller);
    }
}

void frontend_incoming_request(struct frontend_incoming *incoming,
                               struct frontend_endpoint *endpoint,
                               void (*event)(struct frontend_tag *tag, bool ok))
{
    struct frontend_worker *worker = endpoint->worker;
    incoming->tag.event = event;
    incoming->endpoint = endpoint;
    incoming->call = NULL;
    incoming->payload = NULL;
    grpc_metadata_array_init(&incoming->metadata);
    frontend_queue_ref(worker);
    frontend_tsan_release(&incoming->tag);
    grpc_call_error error = grpc_server_request_registered_call(
        worker->server, endpoint->handle, &incoming->call, &incoming->deadline, &incoming->metadata,
        endpoint->method.has_payload ? &incoming->payload : NULL, worker->queue, worker->queue,
        &incoming->tag);
    NK_ASSERT(error == GRPC_CALL_OK);
}

static struct nk_bytes bytes_of_slice(const grpc_slice *slice)
{
    return nk_bytes_of(GRPC_SLICE_START_PTR(*slice), GRPC_SLICE_LENGTH(*slice));
}

bool frontend_identify_caller(struct frontend_worker *worker, grpc_call *call,
                              const grpc_metadata_array *metadata, uint64_t *out_connection,
                              struct gateway_caller *out_caller)
{
    const struct bridge_client *client = NULL;
    *out_caller = (struct gateway_caller){0};
    for (size_t i = 0; i < metadata->count; i++) {
        struct nk_bytes key = bytes_of_slice(&metadata->metadata[i].key);
        struct nk_bytes value = bytes_of_slice(&metadata->metadata[i].value);
        if (nk_bytes_equal(key, nk_bytes_of_string("authorization"))) {
            /* A duplicate header makes the token invalid. */
            bool is_first = out_caller->token[0] == '\0';
            nk_token_of_header(nk_bytes_of(value.data, is_first ? value.size : 0),
                               out_caller->token);
        } else if (nk_bytes_equal(key, nk_bytes_of_string(FRAMES_ID_HEADER))) {
            /* The bridge's header is the last one, so it overrides any that the client sent. */
            client = frames_parse_id(value, out_connection)
                         ? bridge_find(worker->bridge, *out_connection)
                         : NULL;
        }
    }
    if (client == NULL) {
        frontend_reply(worker, call, NULL, NK_CANCELLED, "the connection of the call is unknown");
        return false;
    }
    out_caller->address = client->address;
    static_assert(sizeof out_caller->certificate_name == sizeof client->certificate.name,
                  "a certificate name must fit");
    memcpy(out_caller->certificate_name, client->certificate.name, sizeof client->certificate.name);
    out_caller->certificate_expires_ms = client->certificate.expires_ms;

    /* While the user list is loading, any token counts as a user. A connection must not keep such a
     * user, because a client with many invalid tokens could then displace the real users. */
    struct gateway *gateway = worker->frontend->gateway;
    bool needs_user = client->user == NK_SHARE_UNKNOWN && !gateway_must_wait(gateway, out_caller);
    gateway_identify(gateway, out_caller);
    if (needs_user && out_caller->user != NK_SHARE_UNKNOWN) {
        bridge_set_user(worker->bridge, *out_connection, out_caller->user);
    }
    if (metadata->count > METADATA_ENTRIES_MAX + 1) {
        frontend_reply(worker, call, NULL, NK_TOO_LARGE,
                       "the call has more than 64 metadata entries");
        return false;
    }
    return true;
}

bool frontend_incoming_admit(struct frontend_incoming *incoming, bool ok,
                             struct gateway_caller *out_caller)
{
    struct frontend_worker *worker = incoming->endpoint->worker;
    const struct frontend_method *method = &incoming->endpoint->method;
    if (!ok) {
        frontend_queue_unref(worker);
        return false;
    }
    worker->arrived_count++;
    method->request_call(incoming->endpoint);
    struct gateway_caller ignored;
    struct gateway_caller *caller = out_caller != NULL ? out_caller : &ignored;
    if (!frontend_identify_caller(worker, incoming->call, &incoming->metadata,
                                  &incoming->connection, caller)) {
        return false;
    }
    incoming->owner = (struct call_owner){caller->address, caller->user};
    return frontend_admit(worker, incoming->call, method->kind, &incoming->owner,
                          !method->has_payload || incoming->payload != NULL);
}

void frontend_incoming_finish(struct frontend_incoming *incoming)
{
    call_limits_release(&incoming->endpoint->worker->frontend->calls,
                        incoming->endpoint->method.kind, &incoming->owner);
}

bool frontend_admit(struct frontend_worker *worker, grpc_call *call, enum call_kind kind,
                    const struct call_owner *owner, bool is_complete)
{
    if (!is_complete) {
        frontend_reply(worker, call, NULL, NK_INVALID, "the request message is incomplete");
        return false;
    }
    const char *rejection = call_limits_acquire(&worker->frontend->calls, kind, owner);
    if (rejection == NULL) {
        return true;
    }
    if (kind == CALL_KIND_PUBLIC_STREAM) {
        nk_audit(worker->frontend->options.audit,
                 &(struct nk_audit_event){.check = NK_AUDIT_LIMIT,
                                          .address = owner->peer,
                                          .action = "gRPC stream without credentials",
                                          .reason = rejection});
    }
    frontend_reply(worker, call, NULL, NK_BUSY, rejection);
    return false;
}

void frontend_incoming_release(struct frontend_incoming *incoming)
{
    grpc_metadata_array_destroy(&incoming->metadata);
    if (incoming->payload != NULL) {
        grpc_byte_buffer_destroy(incoming->payload);
        incoming->payload = NULL;
    }
}

bool frontend_read_message(grpc_byte_buffer *payload, grpc_slice *out_slice,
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
        *out_message = bytes_of_slice(first);
    }
    return true;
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

uint64_t frontend_deadline_us(const struct gateway_grpc *frontend, gpr_timespec deadline)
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

void frontend_reply(struct frontend_worker *worker, grpc_call *call, grpc_byte_buffer *message,
                    enum nk_err err, const char *text)
{
    struct reply *reply = nk_alloc_zero(1, sizeof *reply);
    reply->tag.event = reply_sent;
    reply->worker = worker;
    reply->call = call;
    reply->message = message;
    reply->text = grpc_slice_from_copied_string(text);
    struct frontend_batch batch = {0};
    frontend_batch_send_metadata(&batch, NULL);
    if (message != NULL) {
        frontend_batch_send_message(&batch, message);
    }
    frontend_batch_send_status(&batch, err, &reply->text, NULL);
    frontend_batch_receive_close(&batch, &reply->canceled);
    frontend_batch_start(&batch, call, &reply->tag);
}

static void reply_sent(struct frontend_tag *tag, bool ok)
{
    /* A failure only means that the client has disconnected. */
    (void)ok;
    struct reply *reply = NK_CONTAINER_OF(tag, struct reply, tag);
    if (reply->message != NULL) {
        grpc_byte_buffer_destroy(reply->message);
    }
    grpc_slice_unref(reply->text);
    grpc_call_unref(reply->call);
    frontend_queue_unref(reply->worker);
    nk_free(reply);
}
