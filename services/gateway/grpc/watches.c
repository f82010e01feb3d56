/* Serves Watch, WaitForLock, Heartbeat and MultiWatch. The first three have one watch, whose error
 * becomes the status of the stream. MultiWatch has any number of watches, and wraps their responses
 * in MultiWatchResponse messages.
 *
 * Each watch has its own queue. A response counts toward its watch's backlog until gRPC has written
 * it, so the gateway stops delivering to a client that does not read. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"
#include "services/gateway/request/status.h"

#define ARENA_CHUNK_BYTES ((size_t)NK_KIB)

/* Bounds the memory that a malicious request can use when it is decoded. */
#define ARENA_BYTES_MAX   (2 * NK_REQUEST_BYTES_MAX)

/* The memory of the response that ends a watch of a MultiWatch stream. */
#define ENDING_BYTES      (sizeof(struct response) + 2 * GATEWAY_TEXT_BYTES_MAX)

/* The field numbers of norikv.v1.MultiWatchResponse. */
#define FIELD_WATCH_ID    1
#define FIELD_RESPONSE    2
#define FIELD_LOCK        4

/* The message consists of `prefix` followed by `body`. Either may be empty. */
struct response {
    struct frontend_message message;
    grpc_slice prefix;
    struct watch_response body;
};

struct stream_watch {
    struct frontend_watch watch;
    struct frontend_message_queue queue;
    bool is_multiplexed;
    uint64_t id;

    /* The bytes of watch.base.message. */
    uint8_t request[];
};

struct multi_watch {
    struct frontend_stream stream;
    struct nk_map by_id;

    /* Randomizes the keys of `by_id`, so that a client cannot choose IDs that collide. */
    uint64_t id_salt;
};

/* ---- Responses ---- */

static struct response *new_response(size_t prefix_size)
{
    struct response *response = nk_alloc_zero(1, sizeof *response);
    response->prefix = grpc_slice_malloc(prefix_size);
    return response;
}

static void unref_slice_buffer(void *buffer)
{
    watch_buffer_unref(buffer);
}

/* Does not copy the body. Each slice holds a reference, because gRPC may use it after the send has
 * completed. */
static grpc_byte_buffer *pack_response(struct frontend_stream *, struct frontend_message *message)
{
    const struct response *response = NK_CONTAINER_OF(message, struct response, message);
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

/* The main queue holds only responses whose watches have been freed. */
static void release_response(struct frontend_stream *stream, struct frontend_message *message)
{
    struct response *response = NK_CONTAINER_OF(message, struct response, message);
    if (message->queue != NULL) {
        struct stream_watch *watch = NK_CONTAINER_OF(message->queue, struct stream_watch, queue);
        gateway_watch_consumed(frontend_stream_gateway(stream), &watch->watch.base,
                               response->body.size);
    }
    grpc_slice_unref(response->prefix);
    watch_response_deinit(&response->body);
}

/* ---- Callbacks of the watches (event loop thread) ---- */

/* Posts a copy of `start` followed by a reference to `body`. */
static void post_response(struct gateway_watch *base, enum frontend_message_rule rule,
                          struct nk_bytes start, const struct watch_response *body)
{
    struct stream_watch *watch = NK_CONTAINER_OF(base, struct stream_watch, watch.base);
    uint8_t header[2 * WIRE_HEADER_BYTES_MAX];
    size_t header_size = 0;
    if (watch->is_multiplexed) {
        header_size = wire_put_header(header, FIELD_WATCH_ID, WIRE_VARINT, watch->id);
        uint32_t field = base->kind == GATEWAY_WATCH_LOCK ? FIELD_LOCK : FIELD_RESPONSE;
        header_size +=
            wire_put_header(header + header_size, field, WIRE_BYTES, start.size + body->size);
    }
    struct response *response = new_response(header_size + start.size);
    memcpy(GRPC_SLICE_START_PTR(response->prefix), header, header_size);
    if (start.size > 0) {
        memcpy(GRPC_SLICE_START_PTR(response->prefix) + header_size, start.data, start.size);
    }
    response->body = watch_response_clone(body);
    response->message.queue = &watch->queue;
    response->message.rule = rule;
    frontend_stream_post(frontend_task_stream(&watch->watch.task), &response->message);
}

static void post_events(struct gateway_watch *base, const struct watch_response *body)
{
    post_response(base, FRONTEND_MESSAGE_APPEND, (struct nk_bytes){0}, body);
}

static void post_state(struct gateway_watch *base, struct nk_bytes state)
{
    post_response(base, FRONTEND_MESSAGE_REPLACE, state, &(struct watch_response){0});
}

static void post_heartbeat(struct gateway_watch *base, struct nk_bytes heartbeat)
{
    post_response(base, FRONTEND_MESSAGE_IF_EMPTY, heartbeat, &(struct watch_response){0});
}

/* ---- Watches ---- */

static struct stream_watch *new_watch(const struct frontend_stream *stream,
                                      enum gateway_watch_kind kind, size_t request_size)
{
    struct stream_watch *watch = nk_alloc_zero(1, sizeof *watch + request_size);
    struct gateway_watch *base = &watch->watch.base;
    base->kind = kind;
    base->message = nk_bytes_of(watch->request, request_size);
    base->deadline_us = frontend_deadline_us(&stream->call);
    base->responded = post_events;
    base->changed = post_state;
    base->heartbeat = post_heartbeat;
    frontend_message_queue_init(&watch->queue);
    return watch;
}

/* If the client can resume the watch, the remaining responses are still sent, because the last one
 * has the final resume token. */
static void remove_responses(struct stream_watch *watch)
{
    frontend_stream_remove_queue(frontend_task_stream(&watch->watch.task), &watch->queue,
                                 gateway_watch_is_resumable(watch->watch.err));
}

/* ---- Watch, WaitForLock and Heartbeat ---- */

static void finish_single_watch(struct frontend_task *task)
{
    struct stream_watch *watch = NK_CONTAINER_OF(task, struct stream_watch, watch.task);
    remove_responses(watch);
    if (watch->watch.base.kind == GATEWAY_WATCH_KEYS) {
        frontend_stream_drain(frontend_task_stream(task), watch->watch.err, watch->watch.base.text);
    } else {
        frontend_watch_fail_stream(task);
    }
    nk_free(watch);
}

static void open_single_watch(struct frontend_stream *stream, struct nk_bytes request)
{
    enum gateway_watch_kind kind = stream->call.method->watch_kind;
    struct stream_watch *watch = new_watch(stream, kind, request.size);
    if (request.size > 0) {
        memcpy(watch->request, request.data, request.size);
    }

    /* A waiter for a lock may not receive a response for a long time. */
    stream->sends_metadata_first = kind == GATEWAY_WATCH_LOCK;
    frontend_stream_open_watch(stream, &watch->watch, finish_single_watch);
}

static const struct frontend_stream_ops single_watch_ops = {
    .open = open_single_watch,
    .pack = pack_response,
    .release = release_response,
};

const struct frontend_handler frontend_watch_handler = {
    .call_bytes = sizeof(struct frontend_stream),
    .has_payload = true,
    .start = frontend_stream_start,
    .stream_ops = &single_watch_ops,
};

/* ---- MultiWatch ---- */

static void send_ending(struct frontend_stream *stream, uint64_t id, enum nk_err err,
                        const char *text)
{
    Norikv__V1__WatchEnd end = NORIKV__V1__WATCH_END__INIT;
    end.code = gateway_status_of(err)->grpc;

    /* The cast is safe, because protobuf-c does not modify a message when packing it. */
    end.message = (char *)(uintptr_t)(err == NK_CANCELLED ? "the client canceled the watch" : text);
    Norikv__V1__MultiWatchResponse message = NORIKV__V1__MULTI_WATCH_RESPONSE__INIT;
    message.watch_id = id;
    message.update_case = NORIKV__V1__MULTI_WATCH_RESPONSE__UPDATE_END;
    message.end = &end;
    struct response *response = new_response(protobuf_c_message_get_packed_size(&message.base));
    (void)protobuf_c_message_pack(&message.base, GRPC_SLICE_START_PTR(response->prefix));
    response->message.output_bytes = ENDING_BYTES;
    frontend_stream_send(stream, &response->message);
}

static void finish_multiplexed_watch(struct frontend_task *task)
{
    struct stream_watch *watch = NK_CONTAINER_OF(task, struct stream_watch, watch.task);
    struct frontend_stream *stream = frontend_task_stream(task);
    struct multi_watch *multi = NK_CONTAINER_OF(stream, struct multi_watch, stream);
    uint64_t key = watch->id ^ multi->id_salt;
    (void)nk_map_remove(&multi->by_id, nk_map_key_u64(&key));
    remove_responses(watch);

    /* An error of the whole stream, such as a shutdown, replaces the endings of its watches. */
    enum nk_err err = watch->watch.err;
    if (err == NK_INTERRUPTED && atomic_load(&stream->call.worker->frontend->stopping)) {
        frontend_stream_drain(stream, err, watch->watch.base.text);
    } else if (stream->status_err == NK_OK) {
        send_ending(stream, watch->id, err, watch->watch.base.text);
    }
    nk_free(watch);
}

static struct stream_watch *find_watch(const struct multi_watch *multi, uint64_t id)
{
    uint64_t key = id ^ multi->id_salt;
    return nk_map_get(&multi->by_id, nk_map_key_u64(&key));
}

static void add_watch(struct multi_watch *multi, uint64_t id, enum gateway_watch_kind kind,
                      const ProtobufCMessage *request)
{
    struct frontend_stream *stream = &multi->stream;
    if (find_watch(multi, id) != NULL) {
        frontend_stream_fail(stream, NK_INVALID, "watch_id is already in use on this stream");
    } else if (stream->state == FRONTEND_STREAM_OPEN) {
        struct stream_watch *watch =
            new_watch(stream, kind, protobuf_c_message_get_packed_size(request));
        (void)protobuf_c_message_pack(request, watch->request);
        watch->is_multiplexed = true;
        watch->id = id;
        uint64_t key = id ^ multi->id_salt;
        (void)nk_map_put(&multi->by_id, nk_map_key_u64(&key), watch);
        frontend_stream_open_watch(stream, &watch->watch, finish_multiplexed_watch);
    }
}

/* Ignores an unknown ID, because the watch may have ended while the request was in transit. */
static void cancel_watch(struct multi_watch *multi, uint64_t id)
{
    struct stream_watch *watch = find_watch(multi, id);
    if (watch != NULL) {
        frontend_task_cancel(&watch->watch.task);
    }
}

static void execute_request(struct frontend_stream *stream, struct nk_bytes packed)
{
    struct multi_watch *multi = NK_CONTAINER_OF(stream, struct multi_watch, stream);
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    const Norikv__V1__MultiWatchRequest *request = (const Norikv__V1__MultiWatchRequest *)nk_unpack(
        &norikv__v1__multi_watch_request__descriptor, packed, &arena);
    if (request == NULL) {
        frontend_stream_fail(stream, NK_INVALID,
                             "the request is not a valid norikv.v1.MultiWatchRequest");
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CREATE) {
        add_watch(multi, request->watch_id, GATEWAY_WATCH_KEYS, &request->create->base);
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_WAIT_FOR_LOCK) {
        add_watch(multi, request->watch_id, GATEWAY_WATCH_LOCK, &request->wait_for_lock->base);
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CANCEL) {
        cancel_watch(multi, request->watch_id);
    } else {
        frontend_stream_fail(stream, NK_INVALID, "the request has no action");
    }
    nk_arena_deinit(&arena);
}

static void open_multi_watch(struct frontend_stream *stream, struct nk_bytes)
{
    struct multi_watch *multi = NK_CONTAINER_OF(stream, struct multi_watch, stream);
    multi->id_salt = nk_mono_us(&stream->call.worker->frontend->options.clock) ^ (uintptr_t)multi;
    nk_map_init(&multi->by_id);
    stream->sends_metadata_first = true;
}

static void close_multi_watch(struct frontend_stream *stream)
{
    nk_map_deinit(&NK_CONTAINER_OF(stream, struct multi_watch, stream)->by_id);
}

static const struct frontend_stream_ops multi_watch_ops = {
    .open = open_multi_watch,
    .receive = execute_request,
    .pack = pack_response,
    .release = release_response,
    .close = close_multi_watch,
};

const struct frontend_handler frontend_multi_watch_handler = {
    .call_bytes = sizeof(struct multi_watch),
    .start = frontend_stream_start,
    .stream_ops = &multi_watch_ops,
};
