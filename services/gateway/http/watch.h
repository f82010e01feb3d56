#pragma once

/* Serves GET /watch as a stream of server-sent events. */

#include "common/env/http.h"
#include "services/gateway/gateway.h"

#define HTTP_WATCH_PATH "/watch"

/* Opens a key watch for a complete request. The stream starts with the watch's first response, so
 * an earlier error becomes an ordinary error response. Must be called on the HTTP thread. */
void http_watch_serve(struct gateway *gateway, struct nk_http_exchange *exchange);
