#pragma once

/* The routes and the errors of etcd's JSON interface. All functions are thread-safe. */

#include "common/env/http.h"
#include "services/gateway/etcd/errors.h"

#define HTTP_ETCD_VERSION_PATH "/version"

struct http_etcd_route {
    const char *path;
    enum gateway_op op;
    const ProtobufCMessageDescriptor *request_type;
    const ProtobufCMessageDescriptor *response_type;
};

/* Returns whether a path starts with a version of etcd's API, such as /v3 or /v3beta. */
bool http_etcd_has_version(const char *path);

/* Returns the route for a path, or NULL. */
const struct http_etcd_route *http_etcd_route_find(const char *path);

/* Returns whether a route takes any number of requests, and sends one line for each response. */
bool http_etcd_is_stream(const struct http_etcd_route *route);

/* Returns the HTTP status of an error that etcd_error_for_client has returned. */
unsigned http_etcd_status_of(struct etcd_error error);

/* Appends the body for such an error, or the last line if `is_stream` is set. */
void http_etcd_write_error(struct etcd_error error, bool is_stream, struct nk_buf *out);

/* Responds with such an error, in the format of the exchange's route. */
void http_etcd_respond_error(struct nk_http_exchange *exchange, struct etcd_error error);

/* Responds to a path that has a version but no route. */
void http_etcd_respond_unimplemented(struct nk_http_exchange *exchange);

/* Responds to GET /version. */
void http_etcd_respond_version(struct nk_http_exchange *exchange);
