#include "services/gateway/http/http.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#include "services/gateway/http/call.h"
#include "services/gateway/http/pages.h"
#include "services/gateway/http/watch.h"

#define KV_PREFIX        "/kv/"
#define REASON_BYTES_MAX 256

static bool begin_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             size_t *out_body_max);
static bool parse_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             enum gateway_op op, struct http_request *out_request);
static enum gateway_op find_operation(const struct nk_http_exchange *exchange);
static struct http_header get_header(struct nk_http_exchange *exchange, const char *name);
static bool authorize_before_body(struct gateway *gateway, struct nk_http_exchange *exchange,
                                  const struct http_request *request);
static void reject_method(struct nk_http_exchange *exchange, const char *allowed);

/* Authorizes a route that the HTTP server itself serves. Returns false without responding if the
 * request must wait for the user list. */
static bool authorize_server_route(void *gateway, struct nk_http_exchange *exchange)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    enum gateway_permission permission = strcmp(exchange->path, "/settings") == 0
                                             ? GATEWAY_PERMISSION_ADMIN
                                             : GATEWAY_PERMISSION_VIEW;
    return !gateway_must_wait(gateway, &caller) &&
           http_call_authorize(gateway, exchange, permission, (struct nk_bytes){0});
}

static void wait_for_users(void *gateway, struct nk_http_exchange *exchange)
{
    http_page_wait_for_users(gateway, exchange);
}

static bool route_request(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct gateway *gateway = ctx;
    if (http_page_find(exchange->path) != NULL) {
        if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
            reject_method(exchange, "GET, HEAD");
        }
        return true;
    }
    if (strcmp(exchange->path, HTTP_WATCH_PATH) == 0) {
        if (strcmp(exchange->method, "GET") != 0) {
            reject_method(exchange, "GET");
        }
        return true;
    }
    if (strncmp(exchange->path, KV_PREFIX, strlen(KV_PREFIX)) == 0) {
        return begin_kv_request(gateway, exchange, out_body_max);
    }
    return false;
}

/* Validates the request line and headers, so that an invalid request is rejected before its body is
 * read. The parsed request is discarded, and serve_request parses it again. This is cheaper than
 * keeping the parsed request and releasing it if the client disconnects. */
static bool begin_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             size_t *out_body_max)
{
    enum gateway_op op = find_operation(exchange);
    struct http_request request;
    if (op == GATEWAY_OP_NONE) {
        reject_method(exchange, "GET, HEAD, PUT, DELETE");
    } else if (parse_kv_request(gateway, exchange, op, &request) &&
               gateway_operation_of(op)->fields.value != 0 &&
               authorize_before_body(gateway, exchange, &request)) {
        /* This only bounds the body. The gateway enforces the value size limit and reports the
         * error. */
        *out_body_max = gateway_config(gateway)->limits.request_max_bytes;
    }
    return true;
}

/* Rejects an unauthorized client early, and returns false in that case. A request that must wait
 * for the user list is authorized only after it has been submitted. */
static bool authorize_before_body(struct gateway *gateway, struct nk_http_exchange *exchange,
                                  const struct http_request *request)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    return gateway_must_wait(gateway, &caller) ||
           http_call_authorize(gateway, exchange, gateway_operation_of(request->op)->permission,
                               nk_bytes_of(request->key, request->key_size));
}

static void serve_request(void *ctx, struct nk_http_exchange *exchange)
{
    struct gateway *gateway = ctx;
    const struct http_page *page = http_page_find(exchange->path);
    if (page != NULL) {
        http_page_serve(gateway, exchange, page);
        return;
    }
    if (strcmp(exchange->path, HTTP_WATCH_PATH) == 0) {
        http_watch_serve(gateway, exchange);
        return;
    }
    struct http_request request;
    bool read = parse_kv_request(gateway, exchange, find_operation(exchange), &request);

    /* begin_kv_request has already validated the request. */
    NK_ASSERT(read);
    http_call_submit(gateway, exchange, &request);
}

/* Parses a /kv request. If it is invalid, sends an error response and returns false. */
static bool parse_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             enum gateway_op op, struct http_request *out_request)
{
    const struct http_parts parts = {
        .op = op,
        .key = nk_bytes_of_string(exchange->path + strlen(KV_PREFIX)),
        .query = nk_bytes_of_string(exchange->query),
        .if_match = get_header(exchange, "If-Match"),
        .if_none_match = get_header(exchange, "If-None-Match"),
        .idempotency_key = get_header(exchange, "Idempotency-Key"),
    };
    char message[REASON_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, message, sizeof message);
    size_t key_bytes_max = gateway_config(gateway)->limits.max_key_bytes;
    enum nk_err err = http_request_read(&parts, key_bytes_max, out_request, &reason);
    if (err != NK_OK) {
        exchange->ops->respond_error(exchange, err == NK_TOO_LARGE ? 414 : 400, "INVALID_ARGUMENT",
                                     message, NULL, 0);
    }
    return err == NK_OK;
}

static enum gateway_op find_operation(const struct nk_http_exchange *exchange)
{
    const char *method = strcmp(exchange->method, "HEAD") == 0 ? "GET" : exchange->method;
    for (enum gateway_op op = GATEWAY_OP_FIRST; op < GATEWAY_OP_END; op++) {
        const char *candidate = gateway_operation_of(op)->http_method;
        if (candidate != NULL && strcmp(candidate, method) == 0) {
            return op;
        }
    }
    return GATEWAY_OP_NONE;
}

static struct http_header get_header(struct nk_http_exchange *exchange, const char *name)
{
    struct http_header header;
    header.value = exchange->ops->header(exchange, name, &header.count);
    return header;
}

static void reject_method(struct nk_http_exchange *exchange, const char *allowed)
{
    const struct nk_http_field allow = {"Allow", allowed};
    exchange->ops->respond_error(exchange, 405, "UNIMPLEMENTED", "method not allowed", &allow, 1);
}

struct nk_http_handler gateway_http_handler(struct gateway *gateway)
{
    return (struct nk_http_handler){route_request, serve_request, gateway, authorize_server_route,
                                    wait_for_users};
}
