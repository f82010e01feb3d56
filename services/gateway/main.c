/* norikv-gateway: services/gateway behind gRPC and HTTP, on ZeroMQ. */
#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "services/gateway/grpc/grpc.h"
#include "services/gateway/http/http.h"
#include "services/gateway/node_metrics/node_metrics.h"
#include "services/program/program.h"

/* How clients and monitors reach the gateway. */
struct front {
    struct gateway_grpc *grpc;
    struct node_metrics *metrics; /* NULL: this process answers for itself, or has no metrics */
};

static enum nk_err frontend_open(const struct nk_service_context *context, struct nk_tls *tls,
                                 void **out_front, const char **out_address, struct nk_text *reason)
{
    const struct nk_config *config = context->config;
    const struct gateway_grpc_options options = {
        .address = config->rpc_addr,
        .request_bytes_max = config->limits.request_max_bytes,
        /* The role itself refuses what is too much; this bounds what it never hears of. */
        .inflight_max =
            NK_GATEWAY_INFLIGHT_MAX + NK_GATEWAY_WATCHERS_MAX + GATEWAY_GRPC_PUBLIC_STREAMS_MAX,
        .connection_age_ms = config->limits.connection_age_ms,
        .clock = context->env->clock,
        .log = context->env->log,
        .health = context->health,
        .tls = tls,
        .audit = context->audit,
    };
    struct front *front = nk_alloc_zero(1, sizeof *front);
    *out_front = front;
    if (config->server.supervised && config->telemetry.prometheus.enabled) {
        node_metrics_open(context->metrics, context->metrics_token, &front->metrics);
    }
    enum nk_err err = gateway_grpc_open(&options, &front->grpc, reason);
    if (err == NK_OK) {
        *out_address = gateway_grpc_address(front->grpc);
    }
    return err;
}

static void frontend_serve(void *ctx, void *role)
{
    gateway_grpc_serve(((struct front *)ctx)->grpc, role);
}

static void frontend_stop(void *ctx)
{
    gateway_grpc_stop(((struct front *)ctx)->grpc);
}

static void frontend_close(void **ctx)
{
    struct front *front = *ctx;
    if (front != NULL) {
        gateway_grpc_close(&front->grpc);
        node_metrics_close(&front->metrics);
        nk_free(front);
        *ctx = NULL;
    }
}

static struct nk_http_handler http_handler(void *ctx, void *role)
{
    struct node_metrics *metrics = ((struct front *)ctx)->metrics;
    struct nk_http_handler routes = gateway_http_handler(role);
    return metrics != NULL ? node_metrics_handler(metrics, role, routes) : routes;
}

static void end(void *ctx, void *role)
{
    gateway_end(role);
    node_metrics_stop(((struct front *)ctx)->metrics);
}

int main(int argc, char **argv)
{
    static const struct program_front_ops front = {frontend_open, frontend_serve, frontend_stop,
                                                   frontend_close};
    static const struct program program = {
        .name = "norikv-gateway",
        .role = &gateway_role_ops,
        .remembers = true,
        .front = &front,
        .http_handler = http_handler,
        .metrics_of_node = true,
        .end = end,
    };
    return program_main(&program, argc, argv);
}
