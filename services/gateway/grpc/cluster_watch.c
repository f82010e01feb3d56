/* Serves Meta.WatchCluster. A client that reads slowly receives only the latest view. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "proto/wire.h"

/* The field number of the epoch in norikv.v1.ClusterView. */
#define FIELD_EPOCH 1

struct cluster_stream {
    struct frontend_stream stream;

    /* The address that the client connected to, or an empty string if unknown. */
    char address[NK_ADDRESS_BYTES_MAX + 1];
    struct frontend_watch watch;
};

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

/* Runs on the event loop thread. Streams share the bytes of identical views, and the first of them
 * is charged for the view. */
static void post_view(struct gateway_watch *watch, struct nk_bytes view)
{
    struct cluster_stream *cluster = NK_CONTAINER_OF(watch, struct cluster_stream, watch.base);
    grpc_slice *shared = &cluster->stream.call.worker->frontend->view;
    bool is_new = !nk_bytes_equal(view, frontend_bytes_of(shared));
    if (is_new) {
        grpc_slice_unref(*shared);
        *shared = grpc_slice_from_copied_buffer((const char *)view.data, view.size);
    }
    frontend_stream_post(&cluster->stream,
                         frontend_message_new(grpc_raw_byte_buffer_create(shared, 1),
                                              FRONTEND_MESSAGE_REPLACE, is_new ? view.size : 0));
}

static void open_cluster_watch(struct frontend_stream *stream, struct nk_bytes request)
{
    struct cluster_stream *cluster = NK_CONTAINER_OF(stream, struct cluster_stream, stream);
    struct gateway_watch *watch = &cluster->watch.base;
    if (!read_epoch(request, &watch->epoch)) {
        frontend_stream_fail(stream, NK_INVALID,
                             "the request is not a valid norikv.v1.ClusterView");
        return;
    }
    read_authority(frontend_bytes_of(&stream->call.details.host), cluster->address);
    watch->kind = GATEWAY_WATCH_CLUSTER;
    watch->deadline_us = frontend_deadline_us(&stream->call);
    watch->address = cluster->address;
    watch->changed = post_view;
    stream->metadata = &stream->call.worker->frontend->http_port;
    frontend_stream_open_watch(stream, &cluster->watch, frontend_watch_fail_stream);
}

static const struct frontend_stream_ops cluster_watch_ops = {.open = open_cluster_watch};

const struct frontend_handler frontend_cluster_watch_handler = {
    .call_bytes = sizeof(struct cluster_stream),
    .has_payload = true,
    .start = frontend_stream_start,
    .stream_ops = &cluster_watch_ops,
};
