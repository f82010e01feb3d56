/* Creates the workers and their gRPC servers, starts them and shuts them down. */

#include "services/gateway/grpc/internal.h"

#include <limits.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define METADATA_BYTES_MAX      (16 * (int)NK_KIB)

/* Without an adaptive window, gRPC would accept only frames of up to 16 KiB. */
#define FRAME_BYTES_MAX         (4 * (int)NK_MIB)

/* An idle connection is pinged, and closed if the ping is not acknowledged in time. The timeout
 * allows for a busy client. Connections without calls are also pinged, because dead connections
 * would otherwise never be closed. */
#define KEEPALIVE_TIME_MS       60000
#define KEEPALIVE_TIMEOUT_MS    20000

/* Clients that send pings more often than this are disconnected. */
#define CLIENT_PING_INTERVAL_MS 5000

/* Compression is disabled, because a small compressed message can expand to hundreds of MiB before
 * gRPC checks its size. */
#define IDENTITY_ONLY           (1 << GRPC_COMPRESS_NONE)

/* The number of calls to request from gRPC in advance for each method. Further calls wait
 * inside gRPC until they are requested. Higher values increase the CPU time per call. */
#define PREFETCH_MANY           8
#define PREFETCH_FEW            4

/* The streaming methods and the standard gRPC services. The unary methods of NoriKV come
 * from the operation table. */
static const struct frontend_method methods[] = {
    {"/norikv.v1.Kv/Pipeline", &frontend_pipeline_handler, .prefetch_count = PREFETCH_FEW},
    {"/norikv.v1.Kv/Watch", &frontend_watch_handler, PREFETCH_MANY,
     .watch_kind = GATEWAY_WATCH_KEYS},
    {"/norikv.v1.Kv/WaitForLock", &frontend_watch_handler, PREFETCH_FEW,
     .watch_kind = GATEWAY_WATCH_LOCK},
    {"/norikv.v1.Kv/Heartbeat", &frontend_watch_handler, PREFETCH_FEW,
     .watch_kind = GATEWAY_WATCH_HEARTBEAT},
    {"/norikv.v1.Kv/MultiWatch", &frontend_multi_watch_handler, .prefetch_count = PREFETCH_FEW},
    {"/norikv.v1.Meta/WatchCluster", &frontend_cluster_watch_handler, PREFETCH_FEW,
     .needs_authority = true},
    {"/etcdserverpb.KV/RangeStream", &frontend_range_stream_handler, PREFETCH_FEW,
     .op = GATEWAY_OP_ETCD_RANGE_STREAM, .is_etcd = true},
    {"/etcdserverpb.Maintenance/Snapshot", &frontend_snapshot_handler, PREFETCH_FEW,
     .op = GATEWAY_OP_ETCD_SNAPSHOT, .is_etcd = true},
    {"/etcdserverpb.Watch/Watch", &frontend_etcd_stream_handler, PREFETCH_FEW,
     .stream_op = GATEWAY_OP_ETCD_WATCH, .watch_kind = GATEWAY_WATCH_ETCD, .is_etcd = true},
    {"/v3electionpb.Election/Observe", &frontend_etcd_stream_handler, PREFETCH_FEW,
     .stream_op = GATEWAY_OP_ETCD_OBSERVE, .watch_kind = GATEWAY_WATCH_ETCD, .is_etcd = true},
    {"/etcdserverpb.Lease/LeaseKeepAlive", &frontend_etcd_stream_handler, PREFETCH_FEW,
     .stream_op = GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE, .is_etcd = true},
    {"/grpc.health.v1.Health/Check", &frontend_health_check_handler,
     .prefetch_count = PREFETCH_FEW},
    {"/grpc.health.v1.Health/Watch", &frontend_health_watch_handler,
     .prefetch_count = PREFETCH_FEW},
    {"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &frontend_reflection_handler,
     .prefetch_count = PREFETCH_FEW},
    {"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", &frontend_reflection_handler,
     .prefetch_count = PREFETCH_FEW},
};
static_assert(GATEWAY_OP_END + NK_COUNT_OF(methods) <= FRONTEND_METHODS_MAX,
              "FRONTEND_METHODS_MAX is too small");

static grpc_server *create_server(const struct gateway_grpc_options *options)
{
    uint32_t age_ms = options->connection_age_ms;
    const struct {
        const char *key;
        int value;
    } settings[] = {
        {GRPC_ARG_MAX_RECEIVE_MESSAGE_LENGTH, (int)options->request_bytes_max},
        {GRPC_ARG_MAX_METADATA_SIZE, METADATA_BYTES_MAX},
        {GRPC_COMPRESSION_CHANNEL_ENABLED_ALGORITHMS_BITSET, IDENTITY_ONLY},
        {GRPC_ARG_KEEPALIVE_TIME_MS, KEEPALIVE_TIME_MS},
        {GRPC_ARG_KEEPALIVE_TIMEOUT_MS, KEEPALIVE_TIMEOUT_MS},
        {GRPC_ARG_KEEPALIVE_PERMIT_WITHOUT_CALLS, 1},
        {GRPC_ARG_HTTP2_MIN_RECV_PING_INTERVAL_WITHOUT_DATA_MS, CLIENT_PING_INTERVAL_MS},
        {GRPC_ARG_HTTP2_BDP_PROBE, options->adaptive_window},
        {GRPC_ARG_HTTP2_MAX_FRAME_SIZE, FRAME_BYTES_MAX},

        /* The gateway enforces the deadlines of running requests itself. Streams rely on the
         * client, which cancels a call when it expires. */
        {GRPC_ARG_ENABLE_DEADLINE_CHECKS, 0},

        /* There is no grace period, because it would end the calls that wait for a lock. The
         * gateway itself ends the streams that can move to another connection. */
        {GRPC_ARG_MAX_CONNECTION_AGE_MS, age_ms > 0 ? (int)age_ms : INT_MAX},

        /* The gateway does not serve channelz. */
        {GRPC_ARG_ENABLE_CHANNELZ, 0},
    };
    grpc_arg args[NK_COUNT_OF(settings)];
    for (size_t i = 0; i < NK_COUNT_OF(settings); i++) {
        args[i].type = GRPC_ARG_INTEGER;

        /* The cast is safe, because gRPC does not modify the key. */
        args[i].key = (char *)(uintptr_t)settings[i].key;
        args[i].value.integer = settings[i].value;
    }
    const grpc_channel_args all = {.num_args = NK_COUNT_OF(args), .args = args};
    return grpc_server_create(&all, NULL);
}

static void register_method(struct frontend_worker *worker, struct frontend_method method)
{
    void *handle = NULL;
    if (!method.needs_authority) {
        handle = grpc_server_register_method(worker->server, method.name, NULL,
                                             GRPC_SRM_PAYLOAD_NONE, 0);
        NK_ASSERT(handle != NULL);
    } else {
        worker->unregistered_call_bytes =
            nk_max_size(worker->unregistered_call_bytes, method.handler->call_bytes);
    }
    worker->endpoints[worker->endpoint_count++] =
        (struct frontend_endpoint){method, worker, handle};
}

static void register_methods(struct frontend_worker *worker)
{
    for (enum gateway_op op = GATEWAY_OP_FIRST; op < GATEWAY_OP_END; op++) {
        const struct frontend_method method = {
            .name = gateway_operation_of(op)->grpc_path,
            .handler = &frontend_unary_handler,
            .prefetch_count = gateway_op_is_admin(op) ? PREFETCH_FEW : PREFETCH_MANY,
            .op = op,
            .needs_authority = op == GATEWAY_OP_ETCD_MEMBER_LIST,
            .is_etcd = gateway_operation_of(op)->handler == GATEWAY_HANDLER_ETCD ||
                       gateway_operation_of(op)->handler == GATEWAY_HANDLER_ELECTIONS,
        };
        if (method.name != NULL) {
            register_method(worker, method);
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        register_method(worker, methods[i]);
    }
}

/* Gives each worker its own server, because a server delivers calls to any of its queues. */
static void start_servers(struct gateway_grpc *frontend)
{
    const struct gateway_grpc_options *options = &frontend->options;
    for (size_t i = 0; i < options->worker_count; i++) {
        struct frontend_worker *worker = &frontend->workers[i];
        frontend_worker_init(worker, frontend, create_server(options));
        register_methods(worker);
        grpc_server_start(worker->server);
        for (size_t j = 0; j < worker->endpoint_count; j++) {
            struct frontend_endpoint *endpoint = &worker->endpoints[j];
            for (unsigned count = 0; count < endpoint->method.prefetch_count; count++) {
                frontend_request_call(endpoint);
            }
        }
    }
}

/* Returns the bridge of the worker with the fewest connections. */
static struct nk_bridge *select_bridge(void *ctx)
{
    const struct gateway_grpc *frontend = ctx;
    struct nk_bridge *chosen = frontend->workers[0].bridge;
    for (size_t i = 1; i < frontend->options.worker_count; i++) {
        struct nk_bridge *bridge = frontend->workers[i].bridge;
        chosen = nk_bridge_connection_count(bridge) < nk_bridge_connection_count(chosen) ? bridge
                                                                                         : chosen;
    }
    return chosen;
}

static bool has_threads(const struct gateway_grpc *frontend)
{
    return frontend->options.worker_count > 1;
}

enum nk_err gateway_grpc_open(const struct gateway_grpc_options *options, const int *fds,
                              size_t fd_count, struct gateway_grpc **out_frontend,
                              struct nk_text *reason)
{
    grpc_init();
    struct gateway_grpc *frontend = nk_alloc_zero(1, sizeof *frontend);
    frontend->options = *options;
    frontend->workers = nk_alloc_zero(options->worker_count, sizeof *frontend->workers);
    frontend->view = grpc_empty_slice();
    frontend_log_init(&frontend->options);
    bool is_ready = true;
    for (size_t i = 0; i < options->worker_count; i++) {
        is_ready &= nk_poller_init(&frontend->workers[i].poller) == NK_OK;
    }
    is_ready &=
        nk_listener_open(&frontend->listener, &frontend->workers[0].poller,
                         frontend->options.budget, fds, fd_count, select_bridge, frontend) == NK_OK;
    if (!is_ready) {
        nk_text_add(reason, "too many open files for server.gateway_workers; raise ulimit -n");
        gateway_grpc_close(&frontend);
        return NK_BUSY;
    }
    *out_frontend = frontend;
    return NK_OK;
}

static void *run_worker_thread(void *worker)
{
    frontend_worker_run(worker);
    return NULL;
}

int gateway_grpc_serve(struct gateway_grpc *frontend, struct gateway *gateway)
{
    NK_ASSERT(frontend->gateway == NULL);
    frontend->gateway = gateway;
    const char *http_port = strrchr(gateway_http_address(gateway), ':');
    frontend->http_port.key = grpc_slice_from_static_string("norikv-http-port");
    frontend->http_port.value =
        grpc_slice_from_static_string(http_port != NULL ? http_port + 1 : "0");
    start_servers(frontend);
    nk_bridge_switch_set(frontend->options.servers, NK_TLS_HTTP2, select_bridge, frontend);
    struct nk_gauge *limits = nk_budget_metrics(frontend->options.budget)->limit;
    nk_log_info(&frontend->options.log, "gateway.grpc", "accepting gRPC connections",
                NK_LOG_NUMBER("workers", frontend->options.worker_count),
                NK_LOG_NUMBER("budget_bytes", (uint64_t)nk_gauge_get(&limits[NK_RESOURCE_BYTES])),
                NK_LOG_NUMBER("connections_limit",
                              (uint64_t)nk_gauge_get(&limits[NK_RESOURCE_CONNECTIONS])));
    if (!has_threads(frontend)) {
        nk_poller_claim(&frontend->workers[0].poller);
        return frontend->workers[0].poller.fd;
    }
    for (size_t i = 0; i < frontend->options.worker_count; i++) {
        struct frontend_worker *worker = &frontend->workers[i];
        int error = pthread_create(&worker->thread, NULL, run_worker_thread, worker);
        NK_ASSERT(error == 0);
        (void)pthread_setname_np(worker->thread, "grpc-worker");
    }
    return -1;
}

bool gateway_grpc_poll(struct gateway_grpc *frontend, bool is_readable)
{
    struct frontend_worker *worker = &frontend->workers[0];
    if (is_readable || frontend_worker_has_work(worker)) {
        frontend_worker_iterate(worker);
    }
    return frontend_worker_has_work(worker);
}

static void wake_workers(struct gateway_grpc *frontend)
{
    for (size_t i = 0; i < frontend->options.worker_count; i++) {
        nk_poller_wake(&frontend->workers[i].poller);
    }
}

void gateway_grpc_stop(struct gateway_grpc *frontend)
{
    nk_bridge_switch_set(frontend->options.servers, NK_TLS_HTTP2, NULL, NULL);
    atomic_store(&frontend->stopping, true);
    wake_workers(frontend);
}

/* Waits until all workers have finished, and then frees them, because they wake each other. */
static void finish_workers(struct gateway_grpc *frontend)
{
    atomic_store(&frontend->closing, true);
    gateway_grpc_stop(frontend);
    if (!has_threads(frontend)) {
        frontend_worker_run(&frontend->workers[0]);
    }
    for (size_t i = 0; has_threads(frontend) && i < frontend->options.worker_count; i++) {
        int error = pthread_join(frontend->workers[i].thread, NULL);
        NK_ASSERT(error == 0);
    }
    for (size_t i = 0; i < frontend->options.worker_count; i++) {
        frontend_worker_deinit(&frontend->workers[i]);
    }
}

void gateway_grpc_close(struct gateway_grpc **frontend_pointer)
{
    struct gateway_grpc *frontend = *frontend_pointer;
    if (frontend == NULL) {
        return;
    }
    if (frontend->gateway != NULL) {
        finish_workers(frontend);
    }
    nk_listener_close(&frontend->listener);
    for (size_t i = 0; i < frontend->options.worker_count; i++) {
        nk_poller_deinit(&frontend->workers[i].poller);
    }
    grpc_slice_unref(frontend->view);

    /* grpc_shutdown is not called, because it can wait ten seconds for a thread that gRPC starts
     * after a blocked write. The process is about to exit. */
    frontend_log_deinit();
    nk_free(frontend->workers);
    nk_free(frontend);
    *frontend_pointer = NULL;
}
