/* Implements Meta.WatchCluster by forwarding the updates of a gateway_watch to a
 * frontend_stream. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"
#include "proto/wire.h"

/* The field number of the epoch in norikv.v1.ClusterView. */
#define FIELD_EPOCH 1

struct watch_call {
    struct frontend_worker *worker;
    grpc_call *call;
    struct call_owner owner;
    struct frontend_tag received_tag;
    grpc_byte_buffer *payload;

    /* The address that the client connected to, or an empty string if unknown. */
    char address[NK_ADDRESS_BYTES_MAX + 1];
    struct frontend_stream stream;
    struct gateway_watch watch;
};

static void read_authority(struct nk_bytes authority, char out_address[NK_ADDRESS_BYTES_MAX + 1]);
static void watch_received(struct frontend_tag *tag, bool ok);
static bool read_epoch(grpc_byte_buffer *payload, uint64_t *out_epoch);
static void watch_changed(struct gateway_watch *watch, struct nk_bytes view);
static void watch_finished(struct gateway_watch *watch, enum nk_err err);
static void watch_closed(struct frontend_stream *stream);
static void watch_release(struct frontend_stream *stream);

void frontend_cluster_watch_start(struct frontend_worker *worker, grpc_call *grpc_call,
                                  struct nk_bytes authority, const struct gateway_caller *caller,
                                  uint64_t deadline_us)
{
    struct watch_call *call = nk_alloc_zero(1, sizeof *call);
    call->worker = worker;
    call->call = grpc_call;
    call->watch.caller = *caller;
    call->owner = (struct call_owner){caller->address, caller->user};
    call->watch.deadline_us = deadline_us;
    read_authority(authority, call->address);
    call->received_tag.event = watch_received;
    frontend_receive_message(grpc_call, &call->payload, &call->received_tag);
}

/* Copies the :authority header, or writes an empty string if the header is not a valid address. The
 * port may be missing if the client library used its default port. The library then also uses that
 * port for any address in the view that lacks a port. */
static void read_authority(struct nk_bytes authority, char out_address[NK_ADDRESS_BYTES_MAX + 1])
{
    char with_port[NK_ADDRESS_BYTES_MAX + 1];
    struct nk_text text;
    struct nk_text result;
    nk_text_init(&text, with_port, sizeof with_port);
    nk_text_init(&result, out_address, NK_ADDRESS_BYTES_MAX + 1);
    nk_text_add_bytes(&text, authority);
    struct nk_config_address parsed;
    if (nk_config_address_parse(with_port, &parsed) != NK_OK) {
        /* Append a placeholder port so that the host can be validated. */
        nk_text_add(&text, ":1");
    }
    if (!text.truncated && nk_config_address_parse(with_port, &parsed) == NK_OK &&
        parsed.port != 0) {
        nk_text_add_bytes(&result, authority);
    }
}

static void watch_received(struct frontend_tag *tag, bool ok)
{
    /* A failed receive leaves the payload NULL, which is checked below. */
    (void)ok;
    struct watch_call *call = NK_CONTAINER_OF(tag, struct watch_call, received_tag);
    struct gateway_grpc *frontend = call->worker->frontend;
    if (!frontend_admit(call->worker, call->call, CALL_KIND_ORDINARY, &call->owner,
                        call->payload != NULL)) {
        grpc_byte_buffer_destroy(call->payload);
        nk_free(call);
        return;
    }
    bool valid = read_epoch(call->payload, &call->watch.epoch);
    grpc_byte_buffer_destroy(call->payload);
    if (!valid) {
        frontend_reply(call->worker, call->call, NULL, NK_INVALID,
                       "the request is not a valid norikv.v1.ClusterView");
        call_limits_release(&frontend->calls, CALL_KIND_ORDINARY, &call->owner);
        nk_free(call);
        return;
    }
    call->watch.address = call->address;
    call->watch.changed = watch_changed;
    call->watch.closed = watch_finished;
    call->stream.closed = watch_closed;
    call->stream.release = watch_release;
    call->stream.metadata = &frontend->http_port;
    frontend_stream_start(&call->stream, call->worker, call->call);
    gateway_watch_open(frontend->gateway, &call->watch);
}

static bool read_epoch(grpc_byte_buffer *payload, uint64_t *out_epoch)
{
    grpc_slice slice;
    struct nk_bytes message;
    bool valid = frontend_read_message(payload, &slice, &message);
    size_t position = 0;
    struct wire_field field;
    enum nk_err err = NK_OK;
    while (valid && (err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number == FIELD_EPOCH) {
            valid = field.type == WIRE_VARINT;
            *out_epoch = field.value;
        }
    }
    grpc_slice_unref(slice);
    return valid && err == NK_NOT_FOUND;
}

/* Queues a view for the client. Streams share the bytes of identical views. Must be called on the
 * event loop thread. */
static void watch_changed(struct gateway_watch *watch, struct nk_bytes view)
{
    struct watch_call *call = NK_CONTAINER_OF(watch, struct watch_call, watch);
    struct gateway_grpc *frontend = call->worker->frontend;
    if (!nk_bytes_equal(view, nk_bytes_of(GRPC_SLICE_START_PTR(frontend->view),
                                          GRPC_SLICE_LENGTH(frontend->view)))) {
        grpc_slice_unref(frontend->view);
        frontend->view = grpc_slice_from_copied_buffer((const char *)view.data, view.size);
    }
    frontend_stream_send_latest(&call->stream, grpc_raw_byte_buffer_create(&frontend->view, 1));
}

/* Finishes the stream. Runs on the event loop thread, or on the worker's thread if the
 * gateway rejects the watch immediately. */
static void watch_finished(struct gateway_watch *watch, enum nk_err err)
{
    struct watch_call *call = NK_CONTAINER_OF(watch, struct watch_call, watch);
    const char *text = watch->text[0] != '\0' ? watch->text
                       : err == NK_BUSY       ? "OVERLOADED: too many watches are open"
                       : err == NK_CANCELLED  ? "the client canceled the call"
                                              : "NOT_LEADER: the gateway is shutting down";
    frontend_stream_finish(&call->stream, err, text);
}

static void watch_closed(struct frontend_stream *stream)
{
    struct watch_call *call = NK_CONTAINER_OF(stream, struct watch_call, stream);
    struct gateway_grpc *frontend = call->worker->frontend;
    call_limits_release(&frontend->calls, CALL_KIND_ORDINARY, &call->owner);
    gateway_watch_close(frontend->gateway, &call->watch);
}

static void watch_release(struct frontend_stream *stream)
{
    nk_free(NK_CONTAINER_OF(stream, struct watch_call, stream));
}
