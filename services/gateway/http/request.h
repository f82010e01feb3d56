#pragma once

/* Parses the target and headers of a /kv/{key} request. This module performs no I/O. */

#include "common/base/limits.h"
#include "common/base/text.h"
#include "services/gateway/gateway.h"

#include "services/gateway/http/etag.h"
#include "services/gateway/http/query.h"

struct http_header {
    /* The value of the first header with this name. */
    struct nk_bytes value;

    /* The number of headers with this name. */
    size_t count;
};

/* The unparsed parts of a request. */
struct http_parts {
    enum gateway_op op;

    /* The path after "/kv/". */
    struct nk_bytes key;
    struct nk_bytes query;
    struct http_header if_match;
    struct http_header if_none_match;
    struct http_header idempotency_key;
};

struct http_request {
    enum gateway_op op;
    uint8_t key[NK_KEY_BYTES_MAX];
    size_t key_size;
    uint64_t ttl_ms;
    protobuf_c_boolean keep_ttl;
    uint64_t retry_until_ms;
    int64_t delta;
    bool is_conditional;

    /* Version {0, 0} requires that the key not exist. */
    struct http_version if_match;

    /* Both strings are empty if absent. The consistency level is validated later. */
    char idempotency_key[NK_IDEMPOTENCY_KEY_BYTES_MAX + 1];
    char consistency[HTTP_QUERY_WORD_BYTES];
};

/* Parses a request. Returns NK_INVALID if it is malformed, or NK_TOO_LARGE if the key exceeds
 * `key_bytes_max`, which must be at most NK_KEY_BYTES_MAX. On failure, appends the cause to
 * `reason`. An empty key is accepted here and rejected by the gateway. */
enum nk_err http_request_read(const struct http_parts *parts, size_t key_bytes_max,
                              struct http_request *out_request, struct nk_text *reason);

/* Copies the Idempotency-Key header, or an empty string if there is no such header. Returns
 * NK_INVALID and appends to `reason` if the header is malformed. An empty header is rejected,
 * because it would silently disable the deduplication that the client requested. */
enum nk_err http_request_read_idempotency_key(const struct http_header *header,
                                              char out_key[NK_IDEMPOTENCY_KEY_BYTES_MAX + 1],
                                              struct nk_text *reason);

/* Returns NK_INVALID and appends to `reason` if the request has a conditional header. A POST must
 * not ignore such a header, because the client expects it to prevent the write. */
enum nk_err http_request_reject_conditions(const struct http_parts *parts, struct nk_text *reason);
