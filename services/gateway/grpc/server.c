/* Starts the gRPC server, dispatches its completion events and shuts it down.
 *
 * The completion queue must not be used after it has been shut down, so it is reference counted
 * (see rpc_queue_ref). Each call holds a reference from its request until its release, and the
 * server holds one until it has stopped. Releasing the last reference shuts down the queue, and the
 * polling thread then exits. Waiting for the server alone is not enough, because calls can outlive
 * their connections. */

#include "services/gateway/grpc/internal.h"

#include <grpc/grpc_security.h>
#include <grpc/support/time.h>
#include <limits.h>
#include <sched.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#include "services/gateway/grpc/compat/connections.h"

/* The maximum number of concurrent calls per connection. Clients queue additional calls. */
#define CONNECTION_STREAMS_MAX  1024

#define METADATA_BYTES_MAX      (16 * (int)NK_KIB)

/* Without an adaptive window, gRPC would accept only frames of up to 16 KiB. */
#define FRAME_BYTES_MAX         (4 * (int)NK_MIB)

/* A connection is closed if it has not completed the HTTP/2 handshake within this time. */
#define HANDSHAKE_TIMEOUT_MS    10000

/* An idle connection is pinged, and closed if the ping is not acknowledged in time. The timeout
 * allows for a busy client. Connections without calls are also pinged, because dead connections
 * would otherwise never be closed. */
#define KEEPALIVE_TIME_MS       60000
#define KEEPALIVE_TIMEOUT_MS    20000

/* The time that calls have to finish after their connection reaches its maximum age. */
#define CONNECTION_GRACE_MS     60000

/* Clients that send pings more often than this are disconnected. */
#define CLIENT_PING_INTERVAL_MS 5000

/* Compression is disabled, because a small compressed message can expand to hundreds of MiB before
 * gRPC checks its size. */
#define IDENTITY_ONLY           (1 << GRPC_COMPRESS_NONE)

/* The upper bound of gRPC's memory quota, which covers open calls and incomplete requests. Above
 * the quota, gRPC resets streams, and clients receive RESOURCE_EXHAUSTED. */
#define MEMORY_BYTES_MAX        (2 * NK_GATEWAY_INFLIGHT_BYTES_MAX)

/* The maximum duration of a poll. It bounds the delay in handling a health change or a newly paused
 * connection, because neither produces a completion event. */
#define POLL_US_MAX             (100 * NK_US_PER_MS)

/* The interval between heartbeats to the gateway. */
#define HEARTBEAT_MS            500

/* How long shutdown waits for partially received calls. The message normally follows the metadata
 * immediately, but gRPC reports nothing if the client dies in between. */
#define PARTIAL_CALL_TIMEOUT_MS 250

/* How long shutdown waits for watching clients to accept their final resume tokens. */
#define FINAL_TOKEN_TIMEOUT_MS  1000

/* The number of calls to request from gRPC in advance for each method. Further calls wait
 * inside gRPC until they are requested. Higher values increase the CPU time per call. */
#define PREFETCH_MANY           8
#define PREFETCH_FEW            4

/* The number of completion events after which the thread flushes its requests and responses even
 * though more events are ready. A unary call has three events. */
#define ITERATION_EVENTS_MAX    512

/* The key watches and the standard gRPC services. The unary methods of NoriKV come from the
 * operation table. */
static const struct rpc_method methods[] = {
    {.name = "/norikv.v1.Kv/Watch",
     .has_payload = true,
     .prefetch_count = PREFETCH_MANY,
     .request_call = rpc_watch_request},
    {.name = "/norikv.v1.Kv/MultiWatch",
     .prefetch_count = PREFETCH_FEW,
     .request_call = rpc_multi_watch_request},
    {.name = "/grpc.health.v1.Health/Check",
     .has_payload = true,
     .prefetch_count = PREFETCH_FEW,
     .request_call = rpc_health_check_request},
    {.name = "/grpc.health.v1.Health/Watch",
     .has_payload = true,
     .prefetch_count = PREFETCH_FEW,
     .public_stream = true,
     .request_call = rpc_health_watch_request},
    {.name = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
     .prefetch_count = PREFETCH_FEW,
     .public_stream = true,
     .request_call = rpc_reflection_request},
    {.name = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
     .prefetch_count = PREFETCH_FEW,
     .public_stream = true,
     .request_call = rpc_reflection_request},
};
static_assert(GATEWAY_OP_END + NK_COUNT_OF(methods) <= RPC_METHODS_MAX,
              "RPC_METHODS_MAX is too small");

static grpc_server *create_server(const struct gateway_grpc_options *options);
static void register_methods(struct gateway_grpc *frontend);
static void *poll_completion_queue(void *arg);
static gpr_timespec prepare_poll(const struct gateway_grpc *frontend);
static void send_heartbeat(struct gateway_grpc *frontend);
static void server_stopped(struct rpc_tag *tag, bool ok);

enum nk_err gateway_grpc_open(const struct gateway_grpc_options *options,
                              struct gateway_grpc **out_frontend, struct nk_text *reason)
{
    hooks_init();
    rpc_disable_deadlock_detection();
    grpc_init();

    /* Suppress gRPC's log messages while binding, because failures are returned in `reason`. */
    rpc_log_init(NULL);
    struct gateway_grpc *frontend = nk_alloc_zero(1, sizeof *frontend);
    frontend->options = *options;
    connections_init(&frontend->options);
    frontend->stopped_tag.event = server_stopped;

    /* The server holds the first reference. */
    atomic_init(&frontend->ref_count, 1);
    rpc_unary_init(&frontend->unary, options);
    nk_host_table_init(&frontend->calls_by_host, sizeof(struct nk_host));
    nk_host_table_init(&frontend->watch_calls_by_host, sizeof(struct nk_host));
    nk_host_table_init(&frontend->public_by_host, sizeof(struct nk_host));
    nk_list_init(&frontend->health_watches);
    frontend->view = grpc_empty_slice();
    frontend->queue = grpc_completion_queue_create_for_next(NULL);
    frontend->server = create_server(options);
    grpc_server_register_completion_queue(frontend->server, frontend->queue, NULL);
    register_methods(frontend);
    enum nk_err err = rpc_bind(frontend, options->address, reason);
    if (err != NK_OK) {
        gateway_grpc_close(&frontend);
        return err;
    }
    rpc_log_init(&frontend->options);
    *out_frontend = frontend;
    return NK_OK;
}

const char *gateway_grpc_address(const struct gateway_grpc *frontend)
{
    return frontend->address;
}

void gateway_grpc_serve(struct gateway_grpc *frontend, struct gateway *gateway)
{
    NK_ASSERT(!frontend->serving);
    frontend->gateway = gateway;
    const char *http_port = strrchr(gateway_http_address(gateway), ':');
    frontend->http_port.key = grpc_slice_from_static_string("norikv-http-port");
    frontend->http_port.value =
        grpc_slice_from_static_string(http_port != NULL ? http_port + 1 : "0");
    grpc_server_start(frontend->server);
    for (size_t i = 0; i < frontend->endpoint_count; i++) {
        struct rpc_endpoint *endpoint = &frontend->endpoints[i];
        for (unsigned requested = 0; requested < endpoint->method->prefetch_count; requested++) {
            endpoint->method->request_call(endpoint);
        }
    }
    rpc_unregistered_request(frontend);
    int error = pthread_create(&frontend->thread, NULL, poll_completion_queue, frontend);
    NK_ASSERT(error == 0);
    (void)pthread_setname_np(frontend->thread, "grpc");
    frontend->serving = true;
}

static void sleep_one_ms(void)
{
    gpr_sleep_until(
        gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC), gpr_time_from_millis(1, GPR_TIMESPAN)));
}

void gateway_grpc_stop(struct gateway_grpc *frontend)
{
    if (atomic_exchange(&frontend->stopping, true)) {
        return;
    }
    /* Block new streams before shutting down, because gRPC would then fail new calls with
     * CANCELLED, which clients do not retry. */
    connections_hide_new_streams();
    for (int ms = 0; ms < PARTIAL_CALL_TIMEOUT_MS &&
                     atomic_load(&frontend->arrived_count) < connections_stream_count();
         ms++) {
        sleep_one_ms();
    }
    rpc_tsan_release(&frontend->stopped_tag);
    grpc_server_shutdown_and_notify(frontend->server, frontend->queue, &frontend->stopped_tag);
}

void gateway_grpc_close(struct gateway_grpc **frontend_pointer)
{
    struct gateway_grpc *frontend = *frontend_pointer;
    if (frontend == NULL) {
        return;
    }
    gateway_grpc_stop(frontend);

    /* Wait until the completion queue thread has sent the queued responses, because canceling the
     * calls would discard them. */
    while (atomic_load(&frontend->unary.unanswered_count) > 0) {
        sleep_one_ms();
    }
    for (int ms = 0;
         ms < FINAL_TOKEN_TIMEOUT_MS && atomic_load(&frontend->draining_watch_call_count) > 0;
         ms++) {
        sleep_one_ms();
    }
    grpc_server_cancel_all_calls(frontend->server);
    if (frontend->serving) {
        int error = pthread_join(frontend->thread, NULL);
        NK_ASSERT(error == 0);
    } else {
        (void)poll_completion_queue(frontend);
    }
    rpc_unary_deinit(&frontend->unary);
    nk_host_table_deinit(&frontend->calls_by_host);
    nk_host_table_deinit(&frontend->watch_calls_by_host);
    nk_host_table_deinit(&frontend->public_by_host);
    grpc_slice_unref(frontend->view);
    grpc_server_destroy(frontend->server);
    grpc_completion_queue_destroy(frontend->queue);
    grpc_shutdown();
    listener_deinit();
    connections_deinit();
    rpc_log_deinit();
    nk_free(frontend);
    *frontend_pointer = NULL;
}

static grpc_server *create_server(const struct gateway_grpc_options *options)
{
    uint32_t age_ms = options->connection_age_ms;
    const struct {
        const char *key;
        int value;
    } settings[] = {
        /* With SO_REUSEPORT, two servers could silently share a port. */
        {GRPC_ARG_ALLOW_REUSEPORT, 0},
        {GRPC_ARG_MAX_RECEIVE_MESSAGE_LENGTH, (int)options->request_bytes_max},
        {GRPC_ARG_MAX_METADATA_SIZE, METADATA_BYTES_MAX},
        {GRPC_ARG_MAX_CONCURRENT_STREAMS, CONNECTION_STREAMS_MAX},
        {GRPC_COMPRESSION_CHANNEL_ENABLED_ALGORITHMS_BITSET, IDENTITY_ONLY},
        {GRPC_ARG_SERVER_HANDSHAKE_TIMEOUT_MS, HANDSHAKE_TIMEOUT_MS},
        {GRPC_ARG_KEEPALIVE_TIME_MS, KEEPALIVE_TIME_MS},
        {GRPC_ARG_KEEPALIVE_TIMEOUT_MS, KEEPALIVE_TIMEOUT_MS},
        {GRPC_ARG_KEEPALIVE_PERMIT_WITHOUT_CALLS, 1},
        {GRPC_ARG_MAX_CONNECTION_AGE_MS, age_ms > 0 ? (int)age_ms : INT_MAX},
        {GRPC_ARG_MAX_CONNECTION_AGE_GRACE_MS, CONNECTION_GRACE_MS},
        {GRPC_ARG_HTTP2_MIN_RECV_PING_INTERVAL_WITHOUT_DATA_MS, CLIENT_PING_INTERVAL_MS},
        {GRPC_ARG_HTTP2_BDP_PROBE, options->adaptive_window},
        {GRPC_ARG_HTTP2_MAX_FRAME_SIZE, FRAME_BYTES_MAX},

        /* The gateway enforces the deadlines of running requests itself. Streams and requests that
         * wait for admission rely on the client, which cancels a call when it expires. */
        {GRPC_ARG_ENABLE_DEADLINE_CHECKS, 0},

        /* The gateway does not serve channelz. */
        {GRPC_ARG_ENABLE_CHANNELZ, 0},
    };
    size_t quota_bytes =
        2 * options->request_total_bytes_max + options->inflight_max * NK_GATEWAY_CALL_BYTES;
    grpc_resource_quota *quota = grpc_resource_quota_create("norikv");
    grpc_resource_quota_resize(quota, nk_min_size(quota_bytes, MEMORY_BYTES_MAX));
    grpc_arg args[NK_COUNT_OF(settings) + 1];
    for (size_t i = 0; i < NK_COUNT_OF(settings); i++) {
        args[i].type = GRPC_ARG_INTEGER;

        /* The cast is safe, because gRPC does not modify the key. */
        args[i].key = (char *)(uintptr_t)settings[i].key;
        args[i].value.integer = settings[i].value;
    }
    grpc_arg *last = &args[NK_COUNT_OF(settings)];
    last->type = GRPC_ARG_POINTER;
    last->key = (char *)(uintptr_t)GRPC_ARG_RESOURCE_QUOTA;
    last->value.pointer.p = quota;
    last->value.pointer.vtable = grpc_resource_quota_arg_vtable();
    const grpc_channel_args all = {.num_args = NK_COUNT_OF(args), .args = args};
    grpc_server *server = grpc_server_create(&all, NULL);
    grpc_resource_quota_unref(quota);
    return server;
}

static void register_method(struct gateway_grpc *frontend, const struct rpc_method *method)
{
    struct rpc_endpoint *endpoint = &frontend->endpoints[frontend->endpoint_count++];
    endpoint->method = method;
    endpoint->frontend = frontend;
    endpoint->handle = grpc_server_register_method(
        frontend->server, method->name, NULL,
        method->has_payload ? GRPC_SRM_PAYLOAD_READ_INITIAL_BYTE_BUFFER : GRPC_SRM_PAYLOAD_NONE, 0);
    NK_ASSERT(endpoint->handle != NULL);
}

static void register_methods(struct gateway_grpc *frontend)
{
    for (enum gateway_op op = GATEWAY_OP_FIRST; op < GATEWAY_OP_END; op++) {
        const char *path = gateway_operation_of(op)->grpc_path;
        if (path != NULL) {
            frontend->operation_methods[op] = (struct rpc_method){
                .name = path,
                .has_payload = true,
                .prefetch_count = gateway_op_is_admin(op) ? PREFETCH_FEW : PREFETCH_MANY,
                .op = op,
                .request_call = rpc_unary_request_call,
            };
            register_method(frontend, &frontend->operation_methods[op]);
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        register_method(frontend, &methods[i]);
    }
}

/* ---- Completion queue thread ---- */

/* Runs the thread. Each iteration waits for an event, handles all events that are ready, and then
 * flushes their output, so batches grow with the load without a timer. */
static void *poll_completion_queue(void *arg)
{
    struct gateway_grpc *frontend = arg;
    for (;;) {
        send_heartbeat(frontend);
        gpr_timespec deadline = prepare_poll(frontend);
        size_t count = 0;
        for (; count < ITERATION_EVENTS_MAX; count++) {
            grpc_event event = grpc_completion_queue_next(frontend->queue, deadline, NULL);
            if (event.type == GRPC_QUEUE_SHUTDOWN) {
                return NULL;
            }
            if (event.type == GRPC_QUEUE_TIMEOUT) {
                break;
            }
            struct rpc_tag *tag = event.tag;
            rpc_tsan_acquire(tag);
            tag->event(tag, event.success != 0);
            deadline = gpr_inf_past(GPR_CLOCK_MONOTONIC);
        }
        rpc_unary_flush(frontend);
        if (!nk_list_empty(&frontend->health_watches)) {
            rpc_health_poll(frontend);
        }

        /* Under load, let the next batch accumulate unless events are already waiting. The event
         * loops do the same; see common/env_zmq/README.md. */
        if (count < ITERATION_EVENTS_MAX && frontend->unary.admission.running_count > 1) {
            (void)sched_yield();
        }
    }
}

/* Unblocks the connections that are due, and returns the deadline of the next poll. */
static gpr_timespec prepare_poll(const struct gateway_grpc *frontend)
{
    uint64_t now_us = nk_mono_us(&frontend->options.clock);
    uint64_t poll_us =
        frontend->unary.admission.waiting_count > 0 ? ADMISSION_REFRESH_US : POLL_US_MAX;
    uint64_t timeout_us = nk_min_u64(connections_tick(now_us) - now_us, poll_us);
    return gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC),
                        gpr_time_from_micros((int64_t)timeout_us, GPR_TIMESPAN));
}

/* Sends a heartbeat to the gateway if one is due and the port is accepting connections. */
static void send_heartbeat(struct gateway_grpc *frontend)
{
    uint64_t now_us = nk_mono_us(&frontend->options.clock);
    if (frontend->gateway != NULL && now_us >= frontend->heartbeat_due_us) {
        frontend->heartbeat_due_us = now_us + HEARTBEAT_MS * NK_US_PER_MS;
        listener_close_idle();
        connections_close_stalled(now_us);
        if (listener_is_healthy()) {
            gateway_record_port_heartbeat(frontend->gateway);
        }
    }
}

static void server_stopped(struct rpc_tag *tag, bool ok)
{
    (void)ok;
    rpc_queue_unref(NK_CONTAINER_OF(tag, struct gateway_grpc, stopped_tag));
}
