/* Serves /meta/cluster and /meta/targets from the pages that the event loop has rendered. */
#include "common/view/cluster.h"

#include "gossip.h"

static void serve_page(struct gossip *gossip, struct nk_http_exchange *exchange, bool cluster)
{
    struct nk_buf body;
    nk_buf_init(&body);
    size_t count;
    const struct nk_http_client client = {exchange->ops->header(exchange, "Host", &count),
                                          exchange->peer};
    (cluster ? gossip_cluster_json : gossip_targets_json)(gossip, &client, &body);
    struct nk_http_response response = {
        .status = 200, .content_type = "application/json", .body = nk_buf_bytes(&body)};
    exchange->ops->respond(exchange, &response);
    nk_buf_deinit(&body);
}

static bool handle_headers(void *ctx, struct nk_http_exchange *exchange, size_t *)
{
    bool cluster = strcmp(exchange->path, "/meta/cluster") == 0;
    if (!cluster && strcmp(exchange->path, "/meta/targets") != 0) {
        return false;
    }
    if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
        static const struct nk_http_field allow = {"Allow", "GET, HEAD"};
        exchange->ops->respond_error(exchange, 405, "UNIMPLEMENTED",
                                     "only GET and HEAD are supported", &allow, 1);
    } else {
        serve_page(ctx, exchange, cluster);
    }
    return true;
}

/* This is not expected to run, because handle_headers responds to every request that it accepts. */
static void handle_body(void *, struct nk_http_exchange *exchange)
{
    exchange->ops->respond_error(exchange, 500, "INTERNAL", "unexpected body", NULL, 0);
}

struct nk_http_handler gossip_http_handler(struct gossip *gossip)
{
    struct nk_http_handler handler = {
        .begin = handle_headers, .request = handle_body, .ctx = gossip};
    return handler;
}
