#include "services/gateway/grpc/transport/connections.h"

#include <sys/random.h>

#include "common/base/alloc.h"

/* The measured memory that gRPC needs for an idle connection. */
#define CONNECTION_BYTES ((size_t)(28 * NK_KIB))

void http2_connections_init(struct http2_connections *connections, struct nk_clock clock,
                            void (*attach)(void *ctx, int fd), void *ctx)
{
    *connections = (struct http2_connections){
        .clock = clock, .attach = attach, .ctx = ctx, .slice_streams = FRAMES_SLICE_STREAMS};
    nk_map_init(&connections->by_id);
}

void http2_connections_deinit(struct http2_connections *connections)
{
    NK_ASSERT(connections->by_id.count == 0);
    nk_map_deinit(&connections->by_id);
}

struct http2_connection *http2_connections_find(const struct http2_connections *connections,
                                                uint64_t id)
{
    return nk_map_get(&connections->by_id, nk_map_key_u64(&id));
}

/* Passes the state of the frames to the bridge. */
static void update_base(const struct http2_connection *connection)
{
    const struct frames *frames = &connection->frames;
    struct nk_connection *base = connection->base;
    base->need = frames_need_input(frames)    ? NK_CONNECTION_NEEDS_INPUT
                 : frames_has_streams(frames) ? NK_CONNECTION_NEEDS_NOTHING
                                              : NK_CONNECTION_IDLE;
    base->bytes = frames_buffer_bytes(frames);
    base->blocked_bytes = frames->blocked_bytes + connection->canceled_bytes;
}

void http2_connection_add_canceled(struct http2_connection *connection, int64_t bytes)
{
    connection->canceled_bytes += (size_t)bytes;
    update_base(connection);
}

static void attach_connection(void *ctx, struct nk_connection *base, int fd)
{
    struct http2_connections *all = ctx;
    struct http2_connection *connection = nk_alloc(sizeof *connection);
    *connection =
        (struct http2_connection){.base = base, .all = all, .opened_us = nk_mono_us(&all->clock)};
    do {
        ssize_t size = getrandom(&connection->id, sizeof connection->id, 0);
        NK_ASSERT(size == (ssize_t)sizeof connection->id);
    } while (http2_connections_find(all, connection->id) != NULL);
    (void)nk_map_put(&all->by_id, nk_map_key_u64(&connection->id), connection);
    frames_init(&connection->frames, connection->id);
    base->state = connection;
    all->attach(all->ctx, fd);
}

static void free_connection(struct nk_connection *base)
{
    struct http2_connection *connection = base->state;
    (void)nk_map_remove(&connection->all->by_id, nk_map_key_u64(&connection->id));
    frames_deinit(&connection->frames);
    nk_free(connection);
}

static void receive_frames(struct nk_connection *base, struct nk_bytes *input, struct nk_buf *out)
{
    struct http2_connection *connection = base->state;
    struct http2_connections *all = connection->all;
    struct frames *frames = &connection->frames;
    const struct frames before = *frames;
    frames->closing = all->is_stopping;
    frames->slice_streams = all->slice_streams;
    frames_received(frames, input, nk_mono_us(&all->clock), out);
    if (frames->violation != NULL) {
        nk_buf_clear(out);
        if (frames->has_frames) {
            frames_write_goaway(frames, out);
        }
        nk_connection_reject(base, nk_buf_bytes(out), frames->violation);
        return;
    }

    /* The connection stays open, because curl does not retry with HTTP/1.1 if it is closed. */
    if (frames->needs_http1) {
        nk_buf_clear(out);
        if (!before.needs_http1) {
            frames_write_http1_reset(frames, out);
            nk_connection_send(base, nk_buf_bytes(out));
            nk_buf_clear(out);
        }
        update_base(connection);
        return;
    }
    all->progress.bytes += out->size;
    all->progress.stream_count += frames->stream_count - before.stream_count;
    all->progress.request_count += frames->complete_count - before.complete_count;
    all->progress.message_read_count += frames->data_bytes > before.data_bytes;
    update_base(connection);
}

static void observe_output(struct nk_connection *base, struct nk_bytes output)
{
    struct http2_connection *connection = base->state;
    frames_sent(&connection->frames, output);
    update_base(connection);
}

static void release_retained_frames(struct nk_connection *base)
{
    frames_drained(&((struct http2_connection *)base->state)->frames);
}

const struct nk_bridge_protocol http2_protocol = {
    .name = "gRPC connection",
    .tls_protocol = NK_TLS_HTTP2,
    .connection_bytes = CONNECTION_BYTES,

    /* A client may be about to use its connection, and cannot retry every write. */
    .idle_us = NK_STALL_TIMEOUT_US,
    .attach = attach_connection,
    .receive = receive_frames,
    .sent = observe_output,
    .drained = release_retained_frames,
    .closed = free_connection,
};
