#pragma once

/* Serves the unary methods and the two streams of etcd's JSON interface. */

#include "services/gateway/gateway.h"
#include "services/gateway/http/etcd_routes.h"

/* Parses the body of a complete request, and starts its call. Must be called on the HTTP thread. */
void http_etcd_call_start(struct gateway *gateway, struct nk_http_exchange *exchange,
                          const struct http_etcd_route *route);
