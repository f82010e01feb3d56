#include "services/gateway/http/etcd_routes.h"

#include "common/service/json.h"
#include "proto/etcd/v3/election.pb-c.h"
#include "proto/etcd/v3/lock.pb-c.h"
#include "services/gateway/request/status.h"

/* ---- Routes ---- */

#define PACKAGE_ROUTE(path, op, type)                                                              \
    {path, GATEWAY_OP_ETCD_##op, &type##_request__descriptor, &type##_response__descriptor}
#define ROUTE(path, op, type) PACKAGE_ROUTE(path, op, etcdserverpb__##type)

static const struct http_etcd_route routes[] = {
    ROUTE("/v3/kv/range", RANGE, range),
    ROUTE("/v3/kv/put", PUT, put),
    ROUTE("/v3/kv/deleterange", DELETE_RANGE, delete_range),
    ROUTE("/v3/kv/txn", TXN, txn),
    ROUTE("/v3/kv/compaction", COMPACT, compaction),
    ROUTE("/v3/watch", WATCH, watch),
    ROUTE("/v3/lease/grant", LEASE_GRANT, lease_grant),
    ROUTE("/v3/lease/keepalive", LEASE_KEEP_ALIVE, lease_keep_alive),
    ROUTE("/v3/lease/revoke", LEASE_REVOKE, lease_revoke),
    ROUTE("/v3/lease/timetolive", LEASE_TIME_TO_LIVE, lease_time_to_live),
    ROUTE("/v3/lease/leases", LEASE_LEASES, lease_leases),
    ROUTE("/v3/kv/lease/revoke", LEASE_REVOKE, lease_revoke),
    ROUTE("/v3/kv/lease/timetolive", LEASE_TIME_TO_LIVE, lease_time_to_live),
    ROUTE("/v3/kv/lease/leases", LEASE_LEASES, lease_leases),
    ROUTE("/v3/cluster/member/list", MEMBER_LIST, member_list),
    ROUTE("/v3/maintenance/status", STATUS, status),
    ROUTE("/v3/maintenance/alarm", ALARM, alarm),
    ROUTE("/v3/maintenance/defragment", DEFRAGMENT, defragment),
    ROUTE("/v3/auth/authenticate", AUTHENTICATE, authenticate),
    PACKAGE_ROUTE("/v3/lock/lock", LOCK, v3lockpb__lock),
    PACKAGE_ROUTE("/v3/lock/unlock", UNLOCK, v3lockpb__unlock),
    PACKAGE_ROUTE("/v3/election/campaign", CAMPAIGN, v3electionpb__campaign),
    PACKAGE_ROUTE("/v3/election/proclaim", PROCLAIM, v3electionpb__proclaim),
    PACKAGE_ROUTE("/v3/election/leader", LEADER, v3electionpb__leader),
    PACKAGE_ROUTE("/v3/election/observe", OBSERVE, v3electionpb__leader),
    PACKAGE_ROUTE("/v3/election/resign", RESIGN, v3electionpb__resign),
};

/* Returns the rest of a path that starts with a version, or NULL. */
static const char *strip_version(const char *path)
{
    static const char *const versions[] = {"v3/", "v3beta/", "v3alpha/"};
    for (size_t i = 0; i < NK_COUNT_OF(versions) && path[0] == '/'; i++) {
        size_t size = strlen(versions[i]);
        if (strncmp(path + 1, versions[i], size) == 0) {
            return path + 1 + size;
        }
    }
    return NULL;
}

bool http_etcd_has_version(const char *path)
{
    return strip_version(path) != NULL;
}

const struct http_etcd_route *http_etcd_route_find(const char *path)
{
    const char *rest = strip_version(path);
    for (size_t i = 0; i < NK_COUNT_OF(routes) && rest != NULL; i++) {
        if (strcmp(strip_version(routes[i].path), rest) == 0) {
            return &routes[i];
        }
    }
    return NULL;
}

bool http_etcd_is_stream(const struct http_etcd_route *route)
{
    return route->op == GATEWAY_OP_ETCD_WATCH || route->op == GATEWAY_OP_ETCD_OBSERVE ||
           route->op == GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE;
}

/* ---- Errors ---- */

struct http_status {
    const char *grpc_name;
    unsigned code;
    const char *phrase;
};

/* etcd derives the HTTP status from the gRPC status alone, unlike request/status.h. */
static struct http_status http_status_of(struct etcd_error error)
{
    static const struct http_status statuses[] = {
        {"OK", 200, "OK"},
        {"INVALID_ARGUMENT", 400, "Bad Request"},
        {"FAILED_PRECONDITION", 400, "Bad Request"},
        {"OUT_OF_RANGE", 400, "Bad Request"},
        {"UNAUTHENTICATED", 401, "Unauthorized"},
        {"PERMISSION_DENIED", 403, "Forbidden"},
        {"NOT_FOUND", 404, "Not Found"},
        {"CANCELLED", 408, "Request Timeout"},
        {"RESOURCE_EXHAUSTED", 429, "Too Many Requests"},
        {"UNIMPLEMENTED", 501, "Not Implemented"},
        {"UNAVAILABLE", 503, "Service Unavailable"},
    };

    /* Status 429 would invite a retry. */
    if (nk_bytes_starts_with(nk_bytes_of_string(error.text),
                             nk_bytes_of_string(ETCD_RESPONSE_FULL_TEXT))) {
        return (struct http_status){"RESOURCE_EXHAUSTED", 413, "Request Entity Too Large"};
    }
    for (size_t i = 0; i < NK_COUNT_OF(statuses); i++) {
        if (strcmp(statuses[i].grpc_name, gateway_status_of(error.err)->name) == 0) {
            return statuses[i];
        }
    }
    return (struct http_status){"INTERNAL", 500, "Internal Server Error"};
}

unsigned http_etcd_status_of(struct etcd_error error)
{
    return http_status_of(error).code;
}

void http_etcd_write_error(struct etcd_error error, bool is_stream, struct nk_buf *out)
{
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    nk_json_name(&json, "error");
    if (is_stream) {
        nk_json_open(&json, '{');
    } else {
        nk_json_unchecked_string(&json, error.text);
    }
    nk_json_name(&json, is_stream ? "grpc_code" : "code");
    nk_json_signed(&json, gateway_status_of(error.err)->grpc);
    nk_json_name(&json, "message");
    nk_json_unchecked_string(&json, error.text);
    if (is_stream) {
        nk_json_name(&json, "http_code");
        nk_json_number(&json, http_status_of(error).code);
        nk_json_name(&json, "http_status");
        nk_json_text(&json, http_status_of(error).phrase);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
}

/* ---- Responses ---- */

static void respond_with_json(struct nk_http_exchange *exchange, unsigned status,
                              struct nk_bytes body)
{
    const struct nk_http_response response = {
        .status = status, .content_type = "application/json", .body = body};
    exchange->ops->respond(exchange, &response);
}

void http_etcd_respond_error(struct nk_http_exchange *exchange, struct etcd_error error)
{
    const struct http_etcd_route *route = http_etcd_route_find(exchange->path);
    struct nk_buf body = {0};
    http_etcd_write_error(error, route != NULL && http_etcd_is_stream(route), &body);
    respond_with_json(exchange, http_etcd_status_of(error), nk_buf_bytes(&body));
    nk_buf_deinit(&body);
}

void http_etcd_respond_unimplemented(struct nk_http_exchange *exchange)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "NoriKV does not support %s; %s", exchange->path,
                   etcd_alternative_to_route(strip_version(exchange->path)));
    http_etcd_respond_error(exchange, ETCD_ERROR(NK_UNSUPPORTED, memory));
}

void http_etcd_respond_version(struct nk_http_exchange *exchange)
{
    respond_with_json(exchange, 200,
                      nk_bytes_of_string("{\"etcdserver\":\"" ETCD_API_VERSION
                                         "\",\"etcdcluster\":\"" ETCD_CLUSTER_VERSION
                                         "\",\"storage\":\"" ETCD_CLUSTER_VERSION "\"}\n"));
}
