/* Passes the requests of the streaming calls of Kv to a watch_call. */

#include "services/gateway/grpc/watch_call.h"

#include <grpc/byte_buffer.h>

#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/grpc/batch.h"

#define ARENA_CHUNK_BYTES ((size_t)NK_KIB)

/* Bounds the memory that a malicious request can use when it is decoded. */
#define ARENA_BYTES_MAX   (2 * NK_REQUEST_BYTES_MAX)

/* A MultiWatch call with its receiving side. */
struct request_reader {
    struct watch_call call;
    struct frontend_tag received_tag;
    grpc_byte_buffer *payload;
};

/* ---- Watch, WaitForLock and Heartbeat ---- */

static void start_watch(struct frontend_call *base)
{
    struct watch_call *call = NK_CONTAINER_OF(base, struct watch_call, base);
    watch_call_start(call, false);
    watch_call_add(call, 0, base->method->watch_kind, base->message);
    frontend_call_drop_message(base);
    watch_call_release(call);
}

const struct frontend_handler frontend_watch_handler = {
    .call_bytes = sizeof(struct watch_call),
    .has_payload = true,
    .start = start_watch,
};

/* ---- MultiWatch ---- */

static void add_watch(struct request_reader *reader, uint64_t id, enum gateway_watch_kind kind,
                      const ProtobufCMessage *request)
{
    struct nk_buf packed = {0};
    nk_pack(request, &packed);
    watch_call_add(&reader->call, id, kind, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
}

static void execute_request(struct request_reader *reader,
                            const Norikv__V1__MultiWatchRequest *request)
{
    if (request == NULL) {
        watch_call_fail(&reader->call, NK_INVALID,
                        "the request is not a valid norikv.v1.MultiWatchRequest");
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CREATE) {
        add_watch(reader, request->watch_id, GATEWAY_WATCH_KEYS, &request->create->base);
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_WAIT_FOR_LOCK) {
        add_watch(reader, request->watch_id, GATEWAY_WATCH_LOCK, &request->wait_for_lock->base);
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CANCEL) {
        watch_call_cancel(&reader->call, request->watch_id);
    } else {
        watch_call_fail(&reader->call, NK_INVALID, "the request has no action");
    }
}

static void request_received(struct frontend_tag *tag, bool ok)
{
    /* The payload is NULL if the client has half-closed the stream or the call has ended. */
    (void)ok;
    struct request_reader *reader = NK_CONTAINER_OF(tag, struct request_reader, received_tag);
    if (reader->payload == NULL) {
        watch_call_release(&reader->call);
        return;
    }
    struct frontend_call *base = &reader->call.base;
    frontend_call_read(base, reader->payload);
    reader->payload = NULL;
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    execute_request(reader,
                    (const Norikv__V1__MultiWatchRequest *)nk_unpack(
                        &norikv__v1__multi_watch_request__descriptor, base->message, &arena));
    nk_arena_deinit(&arena);
    frontend_call_drop_message(base);
    frontend_receive_message(base->grpc, &reader->payload, &reader->received_tag);
}

static void start_multi_watch(struct frontend_call *base)
{
    if (!frontend_call_authorize(base)) {
        return;
    }
    struct request_reader *reader = NK_CONTAINER_OF(base, struct request_reader, call.base);
    watch_call_start(&reader->call, true);
    reader->received_tag.event = request_received;
    frontend_receive_message(base->grpc, &reader->payload, &reader->received_tag);
}

const struct frontend_handler frontend_multi_watch_handler = {
    .call_bytes = sizeof(struct request_reader),
    .start = start_multi_watch,
};
