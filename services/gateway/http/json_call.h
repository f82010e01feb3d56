#pragma once

/* Submits scans, batches and transactions to the gateway and sends the responses. Encoding a large
 * response takes tens of milliseconds, so it is done on the HTTP thread instead of the event
 * loop. */

#include "services/gateway/http/json_request.h"

struct nk_http_exchange;

/* Submits a request and takes ownership of its message. Must be called on the HTTP thread. */
void http_json_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                           struct http_json_request *request);
