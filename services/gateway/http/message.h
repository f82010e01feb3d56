#pragma once

/* Converts between HTTP requests and the messages in proto/norikv/v1/kv.proto. */

#include "common/base/buf.h"
#include "common/base/err.h"

#include "services/gateway/http/request.h"

/* Appends the packed request for `request->op`. `value` is used only for a put. */
void http_message_write(const struct http_request *request, struct nk_bytes value,
                        struct nk_buf *out_message);

/* A decoded response. */
struct http_result {
    /* Whether the key existed. Always true for a put. */
    bool found;
    struct http_version version;

    /* The value returned by a get. It points into the response. */
    struct nk_bytes value;

    /* Whether the key has a TTL. If so, `ttl_ms` is the remaining lifetime. */
    bool expires;
    uint64_t ttl_ms;
};

/* Decodes the response to `op`. Returns false if it is malformed. */
bool http_message_read(enum gateway_op op, struct nk_bytes response,
                       struct http_result *out_result);
