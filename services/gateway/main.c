/* The entry point of norikv-gateway, which runs the gateway role with its gRPC and HTTP
 * frontends. */
#include "common/base/alloc.h"
#include "common/base/units.h"
#include "services/gateway/grpc/grpc.h"
#include "services/gateway/http/http.h"
#include "services/gateway/node_metrics/node_metrics.h"
#include "services/program/program.h"

/* More workers would wait for the event loop, which routes the requests of all of them. */
#define DEFAULT_WORKERS_MAX 8

struct frontend {
    struct gateway_grpc *grpc;
    struct nk_tls *tls;

    /* Merges the metrics of the node's processes. It is NULL if the process is not supervised or
     * metrics are disabled. */
    struct node_metrics *metrics;
};

/* Returns the number of gRPC workers. The default leaves half of the CPUs to the event loop, the
 * bus and the other processes of the node. */
static size_t worker_count(const struct nk_config *config)
{
    size_t count = nk_min_size(env_posix_cpu_count() / 2, DEFAULT_WORKERS_MAX);
    return config->server.gateway_workers != 0 ? config->server.gateway_workers
                                               : nk_max_size(count, 1);
}

static enum nk_err frontend_open(const struct nk_service_context *context, struct nk_tls *tls,
                                 struct nk_bridge_switch *servers,
                                 const struct env_posix_listener *listener, void **out_frontend,
                                 struct nk_text *reason)
{
    const struct nk_config *config = context->config;
    const struct gateway_grpc_options options = {
        .worker_count = worker_count(config),
        .request_bytes_max = config->limits.request_max_bytes,
        .budget = context->budget,
        .connection_age_ms = config->limits.connection_age_ms,
        .adaptive_window = config->limits.adaptive_window,
        .clock = context->env->clock,
        .log = context->env->log,
        .health = context->health,
        .tls = tls,
        .servers = servers,
        .audit = context->audit,
    };
    struct frontend *frontend = nk_alloc_zero(1, sizeof *frontend);
    *out_frontend = frontend;
    frontend->tls = tls;
    if (config->server.supervised && config->telemetry.prometheus.enabled) {
        node_metrics_open(context->metrics, context->metrics_token, &frontend->metrics);
    }
    return gateway_grpc_open(&options, listener->fds, listener->count, &frontend->grpc, reason);
}

static int frontend_serve(void *ctx, void *role)
{
    struct frontend *frontend = ctx;
    if (frontend->tls != NULL) {
        gateway_set_trust(role, nk_tls_trust(frontend->tls));
    }
    return gateway_grpc_serve(frontend->grpc, role);
}

static bool frontend_poll(void *ctx, bool is_readable)
{
    return gateway_grpc_poll(((struct frontend *)ctx)->grpc, is_readable);
}

static void frontend_stop(void *ctx)
{
    gateway_grpc_stop(((struct frontend *)ctx)->grpc);
}

static void frontend_close(void **ctx)
{
    struct frontend *frontend = *ctx;
    if (frontend != NULL) {
        gateway_grpc_close(&frontend->grpc);
        node_metrics_close(&frontend->metrics);
        nk_free(frontend);
        *ctx = NULL;
    }
}

static struct nk_http_handler http_handler(void *ctx, void *role)
{
    struct node_metrics *metrics = ((struct frontend *)ctx)->metrics;
    struct nk_http_handler routes = gateway_http_handler(role);
    return metrics != NULL ? node_metrics_handler(metrics, role, routes) : routes;
}

static void shut_down_role(void *ctx, void *role)
{
    gateway_abort(role);
    node_metrics_stop(((struct frontend *)ctx)->metrics);
}

int main(int argc, char **argv)
{
    static const struct program_frontend_ops frontend = {
        frontend_open, frontend_serve, frontend_poll,
        frontend_stop, frontend_close, gateway_http_is_etcd_route};
    static const struct program program = {
        .name = "norikv-gateway",
        .role = &gateway_role_ops,
        .frontend = &frontend,
        .http_handler = http_handler,
        .serves_node_metrics = true,
        .abort_requests = shut_down_role,
    };

    /* Clients decide which thread allocates the budget: a bridge, gRPC, ZeroMQ or the loop. */
    env_posix_use_one_heap();
    return program_main(&program, argc, argv);
}
