#pragma once

/* The health, metrics and settings routes that every process serves. */

#include "exchange.h"
#include "http.h"

/* Returns whether the path of the request is one of these routes. */
bool routes_match(const struct exchange *exchange, const struct http_server_options *options);

/* Responds to a request that routes_match has accepted. */
void routes_serve(struct exchange *exchange, const struct http_server_options *options);

/* Determines the credentials that a route requires (see access.h). */
enum route_kind {
    /* A health probe, which is always public. */
    ROUTE_PROBE,

    /* A route for Prometheus, which accepts the metrics token. */
    ROUTE_MONITORING,

    /* A route for Prometheus that names tenants. It is never public, so the handler authorizes each
     * request, but a client with the metrics token needs no certificate. */
    ROUTE_TENANT_MONITORING,

    /* The route that returns the effective settings. If the handler supports user authentication,
     * it must authorize the request. */
    ROUTE_SETTINGS,
    ROUTE_OTHER,
};

enum route_kind routes_classify(const struct exchange *exchange);
