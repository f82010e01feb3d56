#include "services/gateway/http/http.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#include "services/gateway/etcd/calls.h"
#include "services/gateway/http/call.h"
#include "services/gateway/http/etcd_call.h"
#include "services/gateway/http/json_call.h"
#include "services/gateway/http/origin.h"
#include "services/gateway/http/pages.h"
#include "services/gateway/http/watch.h"

#define KV_PREFIX             "/kv/"
#define REASON_BYTES_MAX      256

/* The largest body that is accepted from a client without credentials. */
#define PUBLIC_BODY_BYTES_MAX ((size_t)NK_KIB)

static bool begin_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             size_t *out_body_max);
static void begin_json_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               const struct http_json_route *route, size_t *out_body_max);
static void serve_json_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               const struct http_json_route *route);
static void begin_etcd_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               size_t *out_body_max);
static bool check_origin(struct nk_http_exchange *exchange);
static struct http_parts get_parts(struct nk_http_exchange *exchange, enum gateway_op op);
static bool parse_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             enum gateway_op op, struct http_request *out_request);
static const char *method_of(const struct nk_http_exchange *exchange);
static enum gateway_op find_operation(const struct nk_http_exchange *exchange);
static struct http_header get_header(struct nk_http_exchange *exchange, const char *name);
static bool authorize_before_body(struct gateway *gateway, struct nk_http_exchange *exchange,
                                  enum gateway_permission permission, struct nk_bytes key);
static void reject_method(struct nk_http_exchange *exchange, const char *allowed);

/* Authorizes a route that the HTTP server itself serves. Returns false without responding if the
 * request must wait for the user list. */
static bool authorize_server_route(void *gateway, struct nk_http_exchange *exchange)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    enum gateway_permission permission = strcmp(exchange->path, "/settings") == 0
                                             ? GATEWAY_PERMISSION_OPERATE
                                             : GATEWAY_PERMISSION_VIEW;
    return !gateway_must_wait(gateway, &caller, permission) &&
           http_call_authorize(gateway, exchange, permission, (struct nk_bytes){0});
}

static void wait_for_users(void *gateway, struct nk_http_exchange *exchange)
{
    http_page_wait_for_users(gateway, exchange);
}

static bool route_request(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct gateway *gateway = ctx;
    exchange->body_copies = GATEWAY_REQUEST_COPIES;
    bool is_version = strcmp(exchange->path, HTTP_ETCD_VERSION_PATH) == 0;
    if (is_version || http_page_find(exchange->path) != NULL) {
        if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
            reject_method(exchange, "GET, HEAD");
        }

        /* Patroni sends a body with its request for the version. */
        *out_body_max = is_version ? PUBLIC_BODY_BYTES_MAX : 0;
        return true;
    }
    if (strcmp(exchange->path, HTTP_WATCH_PATH) == 0) {
        if (strcmp(exchange->method, "GET") != 0) {
            reject_method(exchange, "GET");
        }
        return true;
    }
    const struct http_json_route *route = http_json_route_find(exchange->path);
    if (route != NULL) {
        begin_json_request(gateway, exchange, route, out_body_max);
        return true;
    }
    if (http_etcd_has_version(exchange->path)) {
        begin_etcd_request(gateway, exchange, out_body_max);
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
        reject_method(exchange, "GET, HEAD, PUT, POST, PATCH, DELETE");
    } else if (check_origin(exchange) && parse_kv_request(gateway, exchange, op, &request) &&
               gateway_operation_of(op)->fields.value != 0 &&
               authorize_before_body(gateway, exchange, gateway_operation_of(op)->permission,
                                     nk_bytes_of(request.key, request.key_size))) {
        /* This only bounds the body. The gateway enforces the value size limit and reports the
         * error. */
        *out_body_max = gateway_config(gateway)->limits.request_max_bytes;
    }
    return true;
}

/* Checks the method and the client. The permissions for the keys of a batch or a transaction can be
 * checked only after the body has been parsed, but an unauthenticated client must not be able to
 * occupy the HTTP thread with parsing. Every user has the view permission. */
static void begin_json_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               const struct http_json_route *route, size_t *out_body_max)
{
    bool allows_get = route->body_type == NULL;
    bool allows_post = !allows_get || route->op == GATEWAY_OP_SCAN;
    bool has_body = allows_post && strcmp(exchange->method, "POST") == 0;
    if (!has_body && !(allows_get && strcmp(method_of(exchange), "GET") == 0)) {
        reject_method(exchange, !allows_get   ? "POST"
                                : allows_post ? "GET, HEAD, POST"
                                              : "GET, HEAD");
    } else if (has_body && check_origin(exchange) &&
               authorize_before_body(gateway, exchange, GATEWAY_PERMISSION_VIEW,
                                     (struct nk_bytes){0})) {
        *out_body_max = gateway_config(gateway)->limits.request_max_bytes;
    }
}

/* Checks the route, the method and the client. The Content-Type is ignored, as it is in etcd. */
static void begin_etcd_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               size_t *out_body_max)
{
    const struct http_etcd_route *route = http_etcd_route_find(exchange->path);
    if (route == NULL) {
        http_etcd_respond_unimplemented(exchange);
    } else if (strcmp(exchange->method, "POST") != 0) {
        reject_method(exchange, "POST");
    } else if (!check_origin(exchange)) {
        return;
    } else if (etcd_is_public(route->op, true)) {
        *out_body_max = PUBLIC_BODY_BYTES_MAX;
    } else if (authorize_before_body(gateway, exchange, gateway_operation_of(route->op)->permission,
                                     (struct nk_bytes){0})) {
        *out_body_max = gateway_config(gateway)->limits.request_max_bytes;
    }
}

/* Rejects a POST that a page from another origin sent, and returns false in that case. */
static bool check_origin(struct nk_http_exchange *exchange)
{
    if (strcmp(exchange->method, "POST") != 0 ||
        !http_is_cross_origin(get_header(exchange, "Sec-Fetch-Site").value,
                              get_header(exchange, "Origin").value,
                              get_header(exchange, "Host").value)) {
        return true;
    }
    http_call_respond_error(exchange, NK_DENIED,
                            "cross-origin requests from web pages are not allowed");
    return false;
}

/* Rejects an unauthorized client early, and returns false in that case. A request that must wait
 * for the user list is authorized only after it has been submitted. */
static bool authorize_before_body(struct gateway *gateway, struct nk_http_exchange *exchange,
                                  enum gateway_permission permission, struct nk_bytes key)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    return gateway_must_wait(gateway, &caller, permission) ||
           http_call_authorize(gateway, exchange, permission, key);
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
    const struct http_json_route *route = http_json_route_find(exchange->path);
    if (route != NULL) {
        serve_json_request(gateway, exchange, route);
        return;
    }
    const struct http_etcd_route *etcd_route = http_etcd_route_find(exchange->path);
    if (etcd_route != NULL) {
        http_etcd_call_start(gateway, exchange, etcd_route);
        return;
    }
    if (strcmp(exchange->path, HTTP_ETCD_VERSION_PATH) == 0) {
        http_etcd_respond_version(exchange);
        return;
    }
    struct http_request request;
    bool read = parse_kv_request(gateway, exchange, find_operation(exchange), &request);

    /* begin_kv_request has already validated the request. */
    NK_ASSERT(read);
    http_call_submit(gateway, exchange, &request);
}

static void serve_json_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                               const struct http_json_route *route)
{
    const struct http_parts parts = get_parts(exchange, route->op);
    char message[REASON_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, message, sizeof message);
    struct http_json_request request = {0};
    if (http_json_request_read(route, &parts, exchange->body, &request, &reason)) {
        http_json_call_submit(gateway, exchange, &request);
    } else {
        http_call_respond_error(exchange, NK_INVALID, message);
    }
}

static struct http_parts get_parts(struct nk_http_exchange *exchange, enum gateway_op op)
{
    return (struct http_parts){
        .op = op,
        .query = nk_bytes_of_string(exchange->query),
        .if_match = get_header(exchange, "If-Match"),
        .if_none_match = get_header(exchange, "If-None-Match"),
        .idempotency_key = get_header(exchange, "Idempotency-Key"),
    };
}

/* Parses a /kv request. If it is invalid, sends an error response and returns false. */
static bool parse_kv_request(struct gateway *gateway, struct nk_http_exchange *exchange,
                             enum gateway_op op, struct http_request *out_request)
{
    struct http_parts parts = get_parts(exchange, op);
    parts.key = nk_bytes_of_string(exchange->path + strlen(KV_PREFIX));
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

/* Returns the method, treating HEAD as GET. */
static const char *method_of(const struct nk_http_exchange *exchange)
{
    return strcmp(exchange->method, "HEAD") == 0 ? "GET" : exchange->method;
}

static enum gateway_op find_operation(const struct nk_http_exchange *exchange)
{
    const char *method = method_of(exchange);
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

bool gateway_http_is_etcd_route(const char *path)
{
    return http_etcd_has_version(path) || strcmp(path, HTTP_ETCD_VERSION_PATH) == 0 ||
           strcmp(path, "/health") == 0 || strcmp(path, "/livez") == 0 ||
           strcmp(path, "/readyz") == 0;
}

struct nk_http_handler gateway_http_handler(struct gateway *gateway)
{
    return (struct nk_http_handler){.begin = route_request,
                                    .request = serve_request,
                                    .ctx = gateway,
                                    .identify = http_call_identify,
                                    .authorize = authorize_server_route,
                                    .is_revoked = http_call_is_revoked,
                                    .wait = wait_for_users};
}
