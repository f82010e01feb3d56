#pragma once

/* Parses the requests for /kv, /batch and /txn, whose responses are JSON documents of up to
 * several megabytes. This module performs no I/O. */

#include "services/gateway/http/request.h"

struct http_json_route {
    const char *path;
    enum gateway_op op;

    /* The JSON message in the body of a POST, or NULL if the route takes query parameters. */
    const ProtobufCMessageDescriptor *body_type;
    const ProtobufCMessageDescriptor *response_type;
};

struct http_json_request {
    const struct http_json_route *route;

    /* The packed request. */
    struct nk_buf message;

    /* The flags with which nk_data_json_write must encode the response. */
    unsigned json_flags;
};

/* Returns the route for a path, or NULL. */
const struct http_json_route *http_json_route_find(const char *path);

/* Parses a request. On success, the caller owns `out_request->message`. Otherwise, returns false
 * and appends the cause to `reason`. The gateway validates the message after it is submitted. */
bool http_json_request_read(const struct http_json_route *route, const struct http_parts *parts,
                            struct nk_bytes body, struct http_json_request *out_request,
                            struct nk_text *reason);
