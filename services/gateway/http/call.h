#pragma once

/* Submits /kv/{key} requests to the gateway and sends the responses. */

#include "services/gateway/http/request.h"

struct nk_http_exchange;

/* Submits a request. The response is produced on the event loop thread, or immediately if the
 * gateway is shutting down. */
void http_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                      const struct http_request *request);

/* Authorizes the client of an exchange. If access is denied, sends the error response and returns
 * false. Must be called on the HTTP thread. */
bool http_call_authorize(struct gateway *gateway, struct nk_http_exchange *exchange,
                         enum gateway_permission permission, struct nk_bytes key);
