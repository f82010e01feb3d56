/* Implements grpc.health.v1.Health, which reports the same status as /readyz to gRPC clients and
 * Kubernetes probes. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/grpc/health/v1/health.pb-c.h"
#include "proto/frame.h"

/* Bounds the memory that a malicious request can use. A valid request holds only a short name. */
#define ARENA_BYTES_MAX ((size_t)(8 * NK_KIB))

#define INVALID_TEXT    "the request is not a valid grpc.health.v1.HealthCheckRequest"

typedef Grpc__Health__V1__HealthCheckRequest health_request;
typedef Grpc__Health__V1__HealthCheckResponse health_response;
typedef Grpc__Health__V1__HealthCheckResponse__ServingStatus serving_status;

#define SERVING     GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__SERVING
#define NOT_SERVING GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__NOT_SERVING
#define UNKNOWN     GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__SERVICE_UNKNOWN

struct health_watch {
    struct frontend_stream stream;

    /* The link in frontend_worker.health_watches. */
    struct nk_list list;

    /* Whether this server provides the requested service. */
    bool known;
};

static enum nk_err read_service(struct nk_bytes message, bool *out_known);
static bool is_serving(const struct frontend_worker *worker);
static grpc_byte_buffer *pack_health_response(serving_status status);

static void send_serving_status(struct health_watch *watch, serving_status status)
{
    frontend_stream_send(&watch->stream, frontend_message_new(pack_health_response(status),
                                                              FRONTEND_MESSAGE_REPLACE, 0));
}

void frontend_health_poll(struct frontend_worker *worker)
{
    bool serving = is_serving(worker);
    if (serving == worker->reported_serving) {
        return;
    }
    worker->reported_serving = serving;
    NK_LIST_FOR_EACH (struct health_watch, watch, &worker->health_watches, list) {
        if (watch->known) {
            send_serving_status(watch, serving ? SERVING : NOT_SERVING);
        }
    }
}

static void start_health_check(struct frontend_call *call)
{
    bool known = false;
    if (read_service(call->message, &known) != NK_OK) {
        frontend_call_reply(call, NULL, NK_INVALID, INVALID_TEXT);
    } else if (!known) {
        frontend_call_reply(call, NULL, NK_NOT_FOUND, "unknown service");
    } else {
        frontend_call_reply(call,
                            pack_health_response(is_serving(call->worker) ? SERVING : NOT_SERVING),
                            NK_OK, "");
    }
}

static void open_health_watch(struct frontend_stream *stream, struct nk_bytes request)
{
    struct health_watch *watch = NK_CONTAINER_OF(stream, struct health_watch, stream);
    struct frontend_worker *worker = stream->call.worker;

    /* Update the existing watches first, which also refreshes `reported_serving`. */
    frontend_health_poll(worker);
    nk_list_append(&worker->health_watches, &watch->list);
    if (read_service(request, &watch->known) != NK_OK) {
        frontend_stream_fail(stream, NK_INVALID, INVALID_TEXT);
        return;
    }
    serving_status status = worker->reported_serving ? SERVING : NOT_SERVING;
    send_serving_status(watch, watch->known ? status : UNKNOWN);
}

static void close_health_watch(struct frontend_stream *stream)
{
    nk_list_remove(&NK_CONTAINER_OF(stream, struct health_watch, stream)->list);
}

static const struct frontend_stream_ops health_watch_ops = {
    .open = open_health_watch,
    .close = close_health_watch,
};

const struct frontend_handler frontend_health_check_handler = {
    .call_bytes = sizeof(struct frontend_call),
    .has_payload = true,
    .is_public = true,
    .start = start_health_check,
};

const struct frontend_handler frontend_health_watch_handler = {
    .call_bytes = sizeof(struct health_watch),
    .has_payload = true,
    .is_public = true,
    .start = frontend_stream_start,
    .stream_ops = &health_watch_ops,
};

/* Parses a request and sets *out_known if it names norikv.v1.Kv or the whole server (an empty
 * name). */
static enum nk_err read_service(struct nk_bytes message, bool *out_known)
{
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, ARENA_BYTES_MAX);
    const health_request *request = (const health_request *)nk_unpack(
        &grpc__health__v1__health_check_request__descriptor, message, &arena);
    if (request != NULL) {
        *out_known = request->service[0] == '\0' || strcmp(request->service, "norikv.v1.Kv") == 0;
    }
    nk_arena_deinit(&arena);
    return request != NULL ? NK_OK : NK_INVALID;
}

static bool is_serving(const struct frontend_worker *worker)
{
    const char *reason = NULL;
    return nk_health_ready(worker->frontend->options.health, &reason) &&
           !atomic_load(&worker->frontend->stopping);
}

static grpc_byte_buffer *pack_health_response(serving_status status)
{
    health_response response = GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__INIT;
    response.status = status;
    uint8_t bytes[16];
    size_t size = grpc__health__v1__health_check_response__get_packed_size(&response);
    NK_ASSERT(size <= sizeof bytes);
    (void)grpc__health__v1__health_check_response__pack(&response, bytes);
    return frontend_copy_to_buffer(nk_bytes_of(bytes, size));
}
