#pragma once

/* Submits /kv/{key} requests to the gateway and sends the responses. */

#include "services/gateway/http/request.h"

struct nk_http_exchange;

/* Submits a request. The response is produced on the event loop thread, or immediately if the
 * gateway is shutting down. */
void http_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                      const struct http_request *request);

/* Reads the client's address and credentials, and identifies its user once per exchange. Must be
 * called on the HTTP thread. */
void http_call_read_caller(struct gateway *gateway, struct nk_http_exchange *exchange,
                           struct gateway_caller *out_caller);

/* Makes the server release the charge of the request's response, if any, when the exchange has
 * finished. Must be called from the request's `done` callback, before responding. */
void http_call_hold_charge(struct gateway *gateway, struct nk_http_exchange *exchange,
                           const struct gateway_request *request);

/* Sends a message of the key-value API as JSON. `json_flags` are those of nk_data_json_write, and
 * `etag` may be NULL. Thread-safe. */
void http_call_respond_message(struct nk_http_exchange *exchange, unsigned status,
                               const ProtobufCMessage *message, unsigned json_flags,
                               const char *etag);

/* Sends the error response for `err`. Thread-safe. */
void http_call_respond_error(struct nk_http_exchange *exchange, enum nk_err err, const char *text);

/* Logs that a successful response could not be decoded, and sends an internal error. Must be called
 * from a request's `done` callback. */
void http_call_reject_response(struct gateway *gateway, struct nk_http_exchange *exchange);

/* Authorizes the client of an exchange. If access is denied, sends the error response and returns
 * false. Must be called on the HTTP thread. */
bool http_call_authorize(struct gateway *gateway, struct nk_http_exchange *exchange,
                         enum gateway_permission permission, struct nk_bytes key);
