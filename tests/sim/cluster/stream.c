#include "tests/sim/cluster/stream.h"

#include "common/base/assert.h"
#include "proto/frame.h"

static void on_response(struct gateway_watch *watch, const struct watch_response *parts)
{
    struct stream *stream = NK_CONTAINER_OF(watch, struct stream, watch);
    if (stream->state != STREAM_OPEN || stream->gateway->terminating) {
        return;
    }
    stream->unconsumed_bytes += parts->size;
    struct nk_buf packed = {0};
    watch_response_copy(parts, &packed);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const void *response =
        nk_unpack(&norikv__v1__watch_response__descriptor, nk_buf_bytes(&packed), &arena);
    if (response != NULL) {
        stream->received(stream, response);
    } else {
        sim_fail(stream->world, SIM_CHECK_RESPONSE, "failed to decode a WatchResponse");
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&packed);
}

static void on_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct stream *stream = NK_CONTAINER_OF(watch, struct stream, watch);
    struct sim_world *world = stream->world;
    if (stream->gateway->terminating) {
        err = NK_INTERRUPTED;
    }
    bool allowed = err == NK_INTERRUPTED || err == NK_OUT_OF_RANGE || err == NK_BUSY ||
                   err == NK_UNAVAILABLE ||
                   (err == NK_CANCELLED && stream->state == STREAM_CLOSING);
    if (!allowed) {
        sim_fail(world, SIM_CHECK_RESPONSE, "a watch failed with the error %s \"%s\"",
                 nk_err_name(err), watch->text);
    }
    frontend_watch_closed(stream->gateway, &stream->connection, watch);
    stream->state = STREAM_CLOSED;
    stream->unconsumed_bytes = 0;
    if (!world->closing) {
        sim_trace(world, "stream-closed", watch->text, err);
        stream->closed(stream, err);
    }
}

bool stream_open(struct stream *stream, struct sim_process *gateway,
                 const Norikv__V1__WatchRequest *request)
{
    NK_ASSERT(stream->state == STREAM_CLOSED);
    struct sim_world *world = stream->world;
    stream->gateway = gateway;
    if (stream->gateway->role == NULL) {
        return false;
    }
    nk_buf_clear(&stream->request);
    nk_pack(&request->base, &stream->request);
    stream->watch = (struct gateway_watch){
        .kind = GATEWAY_WATCH_KEYS,
        .message = nk_buf_bytes(&stream->request),
        .window_bytes = stream->window_bytes,
        .responded = on_response,
        .closed = on_closed,
    };
    stream->state = STREAM_OPEN;
    sim_trace(world, "stream-opened", stream->gateway->name, request->resume_token.len);
    frontend_open_watch(stream->gateway, &stream->connection, &stream->watch);
    return true;
}

void stream_close(struct stream *stream)
{
    if (stream->state == STREAM_OPEN) {
        stream->state = STREAM_CLOSING;
        gateway_watch_close(stream->gateway->role, &stream->watch);
    }
}

void stream_consume(struct stream *stream)
{
    if (stream->state == STREAM_OPEN && stream->unconsumed_bytes > 0) {
        gateway_watch_consumed(stream->gateway->role, &stream->watch, stream->unconsumed_bytes);
        stream->unconsumed_bytes = 0;
    }
}

void stream_deinit(struct stream *stream)
{
    NK_ASSERT(stream->state == STREAM_CLOSED);
    nk_buf_deinit(&stream->request);
}
