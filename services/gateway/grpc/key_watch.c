/* Admits the streaming calls of Kv, and passes their requests to a watch_call. */

#include "services/gateway/grpc/watch_call.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/grpc/batch.h"

#define ARENA_CHUNK_BYTES    ((size_t)NK_KIB)

/* Bounds the memory that a malicious request can use when it is decoded. */
#define ARENA_BYTES_MAX      (2 * NK_REQUEST_BYTES_MAX)

/* The size of the flag and the length that precede each gRPC message. */
#define MESSAGE_PREFIX_BYTES ((size_t)5)

/* The receiving side of a MultiWatch call. */
struct request_reader {
    struct watch_call *call;
    grpc_call *grpc_call;
    struct frontend_tag received_tag;
    grpc_byte_buffer *payload;
};

/* Admits a call and reads its credentials. Returns NULL if no call arrived or it was rejected. */
static struct watch_call *admit_watch_call(struct frontend_incoming *incoming, bool ok,
                                           bool is_multiplexed)
{
    struct frontend_worker *worker = incoming->endpoint->worker;
    struct gateway *gateway = worker->frontend->gateway;
    struct gateway_caller caller;
    if (!frontend_incoming_admit(incoming, ok, &caller)) {
        return NULL;
    }

    /* Each watch is authorized when it is created. This check prevents unauthenticated clients from
     * filling the limit with calls that have no watches. */
    if (is_multiplexed && !gateway_must_wait(gateway, &caller)) {
        char memory[GATEWAY_TEXT_BYTES_MAX];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        enum nk_err err = gateway_authorize(gateway, &caller, GATEWAY_PERMISSION_VIEW,
                                            (struct nk_bytes){0}, &text);
        if (err != NK_OK) {
            frontend_reply(worker, incoming->call, NULL, err, memory);
            frontend_incoming_finish(incoming);
            return NULL;
        }
    }
    return watch_call_start(incoming, &caller, is_multiplexed);
}

/* ---- Watch, WaitForLock and Heartbeat ---- */

static void watch_arrived(struct frontend_tag *tag, bool ok)
{
    struct frontend_incoming *incoming = NK_CONTAINER_OF(tag, struct frontend_incoming, tag);
    struct watch_call *call = admit_watch_call(incoming, ok, false);
    if (call != NULL) {
        grpc_slice slice;
        struct nk_bytes request;
        if (frontend_read_message(incoming->payload, &slice, &request)) {
            watch_call_add(call, 0, request);
        } else {
            watch_call_fail(call, NK_INVALID, "failed to read the request message");
        }
        grpc_slice_unref(slice);
        watch_call_release(call);
    }
    frontend_incoming_release(incoming);
    nk_free(incoming);
}

void frontend_watch_request(struct frontend_endpoint *endpoint)
{
    frontend_incoming_request(nk_alloc_zero(1, sizeof(struct frontend_incoming)), endpoint,
                              watch_arrived);
}

/* ---- MultiWatch ---- */

static void execute_request(struct request_reader *reader,
                            const Norikv__V1__MultiWatchRequest *request)
{
    if (request == NULL) {
        watch_call_fail(reader->call, NK_INVALID,
                        "the request is not a valid norikv.v1.MultiWatchRequest");
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CREATE) {
        struct nk_buf packed = {0};
        nk_pack(&request->create->base, &packed);
        watch_call_add(reader->call, request->watch_id, nk_buf_bytes(&packed));
        nk_buf_deinit(&packed);
    } else if (request->action_case == NORIKV__V1__MULTI_WATCH_REQUEST__ACTION_CANCEL) {
        watch_call_cancel(reader->call, request->watch_id);
    } else {
        watch_call_fail(reader->call, NK_INVALID, "the request has neither create nor cancel");
    }
}

static void request_received(struct frontend_tag *tag, bool ok)
{
    /* The payload is NULL if the client has half-closed the stream or the call has ended. */
    (void)ok;
    struct request_reader *reader = NK_CONTAINER_OF(tag, struct request_reader, received_tag);
    if (reader->payload == NULL) {
        watch_call_release(reader->call);
        nk_free(reader);
        return;
    }
    grpc_slice slice;
    struct nk_bytes bytes;
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    const ProtobufCMessage *request =
        frontend_read_message(reader->payload, &slice, &bytes)
            ? nk_unpack(&norikv__v1__multi_watch_request__descriptor, bytes, &arena)
            : NULL;
    execute_request(reader, (const Norikv__V1__MultiWatchRequest *)request);
    nk_arena_deinit(&arena);
    grpc_slice_unref(slice);
    grpc_byte_buffer_destroy(reader->payload);
    reader->payload = NULL;
    watch_call_credit(reader->call, MESSAGE_PREFIX_BYTES + bytes.size);
    frontend_receive_message(reader->grpc_call, &reader->payload, &reader->received_tag);
}

static void multi_watch_arrived(struct frontend_tag *tag, bool ok)
{
    struct frontend_incoming *incoming = NK_CONTAINER_OF(tag, struct frontend_incoming, tag);
    struct watch_call *call = admit_watch_call(incoming, ok, true);
    if (call != NULL) {
        struct request_reader *reader = nk_alloc(sizeof *reader);
        *reader = (struct request_reader){
            .call = call, .grpc_call = incoming->call, .received_tag.event = request_received};
        frontend_receive_message(reader->grpc_call, &reader->payload, &reader->received_tag);
    }
    frontend_incoming_release(incoming);
    nk_free(incoming);
}

void frontend_multi_watch_request(struct frontend_endpoint *endpoint)
{
    frontend_incoming_request(nk_alloc_zero(1, sizeof(struct frontend_incoming)), endpoint,
                              multi_watch_arrived);
}
