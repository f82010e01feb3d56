#include "services/gateway/http/json_request.h"

#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/registry/users.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/http/usage_metrics.h"

#define ARENA_CHUNK_BYTES ((size_t)(16 * NK_KIB))

const struct http_json_route *http_json_route_find(const char *path)
{
    static const struct http_json_route routes[] = {
        {"/kv", GATEWAY_OP_SCAN, NULL, &norikv__v1__scan_response__descriptor},
        {"/time", GATEWAY_OP_GET_TIME, NULL, &norikv__v1__get_time_response__descriptor},
        {"/meta/load", GATEWAY_OP_GET_LOAD, NULL, &norikv__v1__load__descriptor},
        {"/meta/hotkeys", GATEWAY_OP_GET_HOT_KEYS, NULL, &norikv__v1__load__descriptor},
        {"/meta/keyspaces", GATEWAY_OP_LIST_KEYSPACES, NULL,
         &norikv__v1__list_keyspaces_response__descriptor},
        {"/meta/usage", GATEWAY_OP_GET_USAGE, NULL, &norikv__v1__usage__descriptor},
        {HTTP_USAGE_METRICS_PATH, GATEWAY_OP_GET_USAGE, NULL, &norikv__v1__usage__descriptor},
        {"/batch", GATEWAY_OP_BATCH, &norikv__v1__batch_request__descriptor,
         &norikv__v1__batch_response__descriptor},
        {"/txn", GATEWAY_OP_TXN, &norikv__v1__txn_request__descriptor,
         &norikv__v1__txn_response__descriptor},
    };
    for (size_t i = 0; i < NK_COUNT_OF(routes); i++) {
        if (strcmp(routes[i].path, path) == 0) {
            return &routes[i];
        }
    }
    return NULL;
}

/* Parses the parameters of a scan. A POST carries them in its body, because a range of long keys
 * does not fit in a URL. */
static bool read_scan(struct nk_bytes query, struct nk_bytes body, struct nk_arena *arena,
                      struct http_json_request *request, struct nk_text *reason)
{
    if (query.size > 0 && body.size > 0) {
        nk_text_add(reason, "a scan takes its parameters from the query or the body, but not both");
        return false;
    }
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    Norikv__V1__ScanRequest scan = NORIKV__V1__SCAN_REQUEST__INIT;
    scan.range = &range;
    struct http_query_field fields[] = {
        {.name = "prefix", .type = HTTP_QUERY_BYTES, .value = &range.prefix},
        {.name = "start", .type = HTTP_QUERY_BYTES, .value = &range.start},
        {.name = "end", .type = HTTP_QUERY_BYTES, .value = &range.end},
        {.name = "limit", .type = HTTP_QUERY_COUNT, .value = &scan.limit},
        {.name = "page_token", .type = HTTP_QUERY_TOKEN, .value = &scan.page_token},
        {.name = "reverse", .type = HTTP_QUERY_BOOL, .value = &scan.reverse},
        {.name = "keys_only", .type = HTTP_QUERY_BOOL, .value = &scan.keys_only},
        {.name = "consistency", .type = HTTP_QUERY_WORD, .value = &scan.consistency},
        {.name = "segment", .type = HTTP_QUERY_COUNT, .value = &scan.segment},
        {.name = "total_segments", .type = HTTP_QUERY_COUNT, .value = &scan.total_segments},
        {.name = "prefer_snapshot", .type = HTTP_QUERY_BOOL, .value = &scan.prefer_snapshot},
    };
    if (!http_query_read(body.size > 0 ? body : query, fields, NK_COUNT_OF(fields), arena,
                         reason)) {
        return false;
    }
    request->json_flags = scan.keys_only ? NK_DATA_JSON_KEYS_ONLY : 0;
    nk_pack(&scan.base, &request->message);
    return true;
}

static bool read_usage_query(struct nk_bytes query, struct nk_arena *arena,
                             struct http_json_request *request, struct nk_text *reason)
{
    ProtobufCBinaryData name = {0};
    struct http_query_field field = {.name = "keyspace", .type = HTTP_QUERY_BYTES, .value = &name};
    if (!http_query_read(query, &field, 1, arena, reason)) {
        return false;
    }

    /* An empty or truncated name would select other keyspaces than the client has named. */
    if (field.is_present && (name.len == 0 || memchr(name.data, 0, name.len) != NULL)) {
        nk_text_add(reason, NK_KEYSPACE_NAME_TEXT);
        return false;
    }
    Norikv__V1__GetUsageRequest usage = NORIKV__V1__GET_USAGE_REQUEST__INIT;
    usage.by_node = strcmp(request->route->path, HTTP_USAGE_METRICS_PATH) == 0;
    if (field.is_present) {
        usage.keyspace = memcpy(nk_arena_alloc(arena, name.len + 1), name.data, name.len);
        usage.keyspace[name.len] = '\0';
    }
    nk_pack(&usage.base, &request->message);
    return true;
}

/* Copies the Idempotency-Key header into a transaction. A batch has no such field, and ignoring the
 * header would make a retry unsafe without the client's knowledge. */
static bool apply_idempotency_key(ProtobufCMessage *message, char *key, struct nk_text *reason)
{
    if (key[0] == '\0') {
        return true;
    }
    if (message->descriptor != &norikv__v1__txn_request__descriptor) {
        nk_text_add(reason, "a batch does not support the Idempotency-Key header; set "
                            "idempotency_key in each operation");
        return false;
    }
    Norikv__V1__TxnRequest *txn = (Norikv__V1__TxnRequest *)message;
    if (txn->idempotency_key[0] != '\0' && strcmp(txn->idempotency_key, key) != 0) {
        nk_text_add(reason, "the Idempotency-Key header differs from the field idempotency_key");
        return false;
    }
    txn->idempotency_key = key;
    return true;
}

static bool read_body(const struct http_parts *parts, struct nk_bytes body, struct nk_arena *arena,
                      struct http_json_request *request, struct nk_text *reason)
{
    char idempotency_key[NK_IDEMPOTENCY_KEY_BYTES_MAX + 1];
    if (!http_query_read(parts->query, NULL, 0, arena, reason) ||
        http_request_reject_conditions(parts, reason) != NK_OK ||
        http_request_read_idempotency_key(&parts->idempotency_key, idempotency_key, reason) !=
            NK_OK) {
        return false;
    }
    ProtobufCMessage *message = nk_data_json_read(request->route->body_type, body, arena, reason);
    if (message == NULL || !apply_idempotency_key(message, idempotency_key, reason)) {
        return false;
    }
    nk_pack(message, &request->message);
    return true;
}

bool http_json_request_read(const struct http_json_route *route, const struct http_parts *parts,
                            struct nk_bytes body, struct http_json_request *out_request,
                            struct nk_text *reason)
{
    *out_request = (struct http_json_request){.route = route};
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    bool valid = route->body_type != NULL ? read_body(parts, body, &arena, out_request, reason)
                 : route->op == GATEWAY_OP_SCAN
                     ? read_scan(parts->query, body, &arena, out_request, reason)
                 : route->op == GATEWAY_OP_GET_USAGE
                     ? read_usage_query(parts->query, &arena, out_request, reason)
                     : http_query_read(parts->query, NULL, 0, &arena, reason);
    nk_arena_deinit(&arena);
    return valid;
}
