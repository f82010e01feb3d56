/* Implements Meta.WatchCluster by forwarding the updates of a gateway_watch to a
 * frontend_stream. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "proto/wire.h"

/* The field number of the epoch in norikv.v1.ClusterView. */
#define FIELD_EPOCH 1

struct watch_call {
    struct frontend_stream stream;

    /* The address that the client connected to, or an empty string if unknown. */
    char address[NK_ADDRESS_BYTES_MAX + 1];
    struct gateway_watch watch;
};

static void read_authority(struct nk_bytes authority, char out_address[NK_ADDRESS_BYTES_MAX + 1]);
static bool read_epoch(struct nk_bytes message, uint64_t *out_epoch);
static void watch_changed(struct gateway_watch *watch, struct nk_bytes view);
static void watch_finished(struct gateway_watch *watch, enum nk_err err);
static void watch_closed(struct frontend_stream *stream);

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

static void start_cluster_watch(struct frontend_call *base)
{
    struct watch_call *call = NK_CONTAINER_OF(base, struct watch_call, stream.base);
    struct gateway_grpc *frontend = base->worker->frontend;
    if (!read_epoch(base->message, &call->watch.epoch)) {
        frontend_call_reply(base, NULL, NK_INVALID,
                            "the request is not a valid norikv.v1.ClusterView");
        return;
    }
    gateway_caller_forget_proof(&base->caller);
    read_authority(frontend_bytes_of(&base->details.host), call->address);
    call->watch.caller = base->caller;
    call->watch.deadline_us = frontend_deadline_us(base);
    call->watch.address = call->address;
    call->watch.changed = watch_changed;
    call->watch.closed = watch_finished;
    call->stream.closed = watch_closed;
    call->stream.metadata = &frontend->http_port;
    frontend_stream_start(&call->stream);
    gateway_watch_open(frontend->gateway, &call->watch);
}

const struct frontend_handler frontend_cluster_watch_handler = {
    .call_bytes = sizeof(struct watch_call),
    .has_payload = true,
    .start = start_cluster_watch,
};

static bool read_epoch(struct nk_bytes message, uint64_t *out_epoch)
{
    bool valid = true;
    size_t position = 0;
    struct wire_field field;
    enum nk_err err = NK_OK;
    while (valid && (err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number == FIELD_EPOCH) {
            valid = field.type == WIRE_VARINT;
            *out_epoch = field.value;
        }
    }
    return valid && err == NK_NOT_FOUND;
}

/* Queues a view for the client. Streams share the bytes of identical views. Must be called on the
 * event loop thread. */
static void watch_changed(struct gateway_watch *watch, struct nk_bytes view)
{
    struct watch_call *call = NK_CONTAINER_OF(watch, struct watch_call, watch);
    struct gateway_grpc *frontend = call->stream.base.worker->frontend;
    if (!nk_bytes_equal(view, nk_bytes_of(GRPC_SLICE_START_PTR(frontend->view),
                                          GRPC_SLICE_LENGTH(frontend->view)))) {
        grpc_slice_unref(frontend->view);
        frontend->view = grpc_slice_from_copied_buffer((const char *)view.data, view.size);

        /* The stream may also hold its previous view. */
        nk_charge_set_output(&call->stream.base.stream.charge, 2 * view.size);
    }
    frontend_stream_send_latest(&call->stream, grpc_raw_byte_buffer_create(&frontend->view, 1));
}

/* Finishes the stream. Runs on the event loop thread, or on the worker's thread if the
 * gateway rejects the watch immediately. */
static void watch_finished(struct gateway_watch *watch, enum nk_err err)
{
    struct watch_call *call = NK_CONTAINER_OF(watch, struct watch_call, watch);
    const char *text = watch->text[0] != '\0' ? watch->text
                       : err == NK_CANCELLED  ? "the client canceled the call"
                                              : "NOT_LEADER: the gateway is shutting down";
    frontend_stream_finish(&call->stream, err, text);
}

static void watch_closed(struct frontend_stream *stream)
{
    struct watch_call *call = NK_CONTAINER_OF(stream, struct watch_call, stream);
    gateway_watch_close(stream->base.worker->frontend->gateway, &call->watch);
}
