/* Implements grpc.health.v1.Health, which reports the same status as /readyz to gRPC clients and
 * Kubernetes probes. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/grpc/health/v1/health.pb-c.h"
#include "proto/frame.h"

/* Bounds the memory that a malicious request can use. A valid request holds only a short name. */
#define ARENA_BYTES_MAX ((size_t)(8 * NK_KIB))

typedef Grpc__Health__V1__HealthCheckRequest health_request;
typedef Grpc__Health__V1__HealthCheckResponse health_response;
typedef Grpc__Health__V1__HealthCheckResponse__ServingStatus serving_status;

#define SERVING     GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__SERVING
#define NOT_SERVING GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__NOT_SERVING
#define UNKNOWN     GRPC__HEALTH__V1__HEALTH_CHECK_RESPONSE__SERVING_STATUS__SERVICE_UNKNOWN

struct check_call {
    struct frontend_incoming incoming;
};

struct health_watch {
    struct frontend_incoming incoming;
    struct frontend_stream stream;

    /* The link in frontend_worker.health_watches. Only the worker's thread accesses it. */
    struct nk_list list;

    /* Whether this server provides the requested service. */
    bool known;
};

static void check_arrived(struct frontend_tag *tag, bool ok);
static void health_watch_arrived(struct frontend_tag *tag, bool ok);
static void health_watch_closed(struct frontend_stream *stream);
static void health_watch_release(struct frontend_stream *stream);
static enum nk_err read_service(grpc_byte_buffer *payload, bool *out_known);
static bool is_serving(const struct frontend_worker *worker);
static grpc_byte_buffer *pack_health_response(serving_status status);

void frontend_health_check_request(struct frontend_endpoint *endpoint)
{
    struct check_call *call = nk_alloc_zero(1, sizeof *call);
    frontend_incoming_request(&call->incoming, endpoint, check_arrived);
}

void frontend_health_watch_request(struct frontend_endpoint *endpoint)
{
    struct health_watch *watch = nk_alloc_zero(1, sizeof *watch);
    nk_list_init(&watch->list);
    frontend_incoming_request(&watch->incoming, endpoint, health_watch_arrived);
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
            frontend_stream_send_latest(&watch->stream,
                                        pack_health_response(serving ? SERVING : NOT_SERVING));
        }
    }
}

static void check_arrived(struct frontend_tag *tag, bool ok)
{
    struct check_call *call = NK_CONTAINER_OF(tag, struct check_call, incoming.tag);
    struct frontend_worker *worker = call->incoming.endpoint->worker;
    if (frontend_incoming_admit(&call->incoming, ok, NULL)) {
        bool known = false;
        enum nk_err err = read_service(call->incoming.payload, &known);
        if (err != NK_OK) {
            frontend_reply(worker, call->incoming.call, NULL, err,
                           "the request is not a valid grpc.health.v1.HealthCheckRequest");
        } else if (!known) {
            frontend_reply(worker, call->incoming.call, NULL, NK_NOT_FOUND, "unknown service");
        } else {
            frontend_reply(worker, call->incoming.call,
                           pack_health_response(is_serving(worker) ? SERVING : NOT_SERVING), NK_OK,
                           "");
        }
        frontend_incoming_finish(&call->incoming);
    }
    frontend_incoming_release(&call->incoming);
    nk_free(call);
}

static void health_watch_arrived(struct frontend_tag *tag, bool ok)
{
    struct health_watch *watch = NK_CONTAINER_OF(tag, struct health_watch, incoming.tag);
    struct frontend_worker *worker = watch->incoming.endpoint->worker;
    if (!frontend_incoming_admit(&watch->incoming, ok, NULL)) {
        frontend_incoming_release(&watch->incoming);
        nk_free(watch);
        return;
    }
    enum nk_err err = read_service(watch->incoming.payload, &watch->known);
    frontend_incoming_release(&watch->incoming);
    if (err != NK_OK) {
        frontend_reply(worker, watch->incoming.call, NULL, err,
                       "the request is not a valid grpc.health.v1.HealthCheckRequest");
        frontend_incoming_finish(&watch->incoming);
        nk_free(watch);
        return;
    }

    /* Update the existing watches first, which also refreshes `reported_serving`. */
    frontend_health_poll(worker);
    watch->stream.closed = health_watch_closed;
    watch->stream.release = health_watch_release;
    frontend_stream_start(&watch->stream, worker, watch->incoming.call);
    nk_list_append(&worker->health_watches, &watch->list);
    serving_status status = worker->reported_serving ? SERVING : NOT_SERVING;
    frontend_stream_send_latest(&watch->stream,
                                pack_health_response(watch->known ? status : UNKNOWN));
}

static void health_watch_closed(struct frontend_stream *stream)
{
    struct health_watch *watch = NK_CONTAINER_OF(stream, struct health_watch, stream);
    frontend_incoming_finish(&watch->incoming);
    nk_list_remove(&watch->list);
    frontend_stream_finish(stream, NK_CANCELLED, "the client canceled the call");
}

static void health_watch_release(struct frontend_stream *stream)
{
    nk_free(NK_CONTAINER_OF(stream, struct health_watch, stream));
}

/* Parses a request and sets *out_known if it names norikv.v1.Kv or the whole server (an empty
 * name). */
static enum nk_err read_service(grpc_byte_buffer *payload, bool *out_known)
{
    grpc_slice slice;
    struct nk_bytes message;
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, ARENA_BYTES_MAX);
    const health_request *request = NULL;
    if (frontend_read_message(payload, &slice, &message)) {
        request = (const health_request *)nk_unpack(
            &grpc__health__v1__health_check_request__descriptor, message, &arena);
    }
    if (request != NULL) {
        *out_known = request->service[0] == '\0' || strcmp(request->service, "norikv.v1.Kv") == 0;
    }
    nk_arena_deinit(&arena);
    grpc_slice_unref(slice);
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
