#pragma once

/* Submits requests to the gateway, and sends the responses of /kv/{key}. */

#include "services/gateway/http/request.h"

struct nk_http_exchange;

/* A request of the gateway. It is the first member of the exchange's `state`, which the server
 * frees, so it must not be used after the response. */
struct http_call {
    struct gateway_request request;
    struct gateway *gateway;
    struct nk_http_exchange *exchange;
};

/* Allocates the exchange's state as a zeroed struct of `size` bytes that starts with an http_call,
 * and sets the caller of its request. Must be called on the HTTP thread. */
void *http_call_new(struct gateway *gateway, struct nk_http_exchange *exchange, size_t size);

/* Charges a request whose packed message has this size to its exchange. Returns false if the
 * request does not fit. */
bool http_call_charge(struct nk_http_exchange *exchange, size_t message_bytes);

/* Charges and submits a request, and cancels it if the charge is reclaimed. If the request does not
 * fit, `done` receives NK_BUSY immediately. Must be called on the HTTP thread. */
void http_call_start(struct http_call *call);

/* Submits a request. The response is produced on the event loop thread, or immediately if the
 * gateway is shutting down. */
void http_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                      const struct http_request *request);

/* These functions implement the callbacks identify() and is_revoked() of the handler. */
bool http_call_identify(void *gateway, struct nk_http_exchange *exchange);
bool http_call_is_revoked(void *gateway, struct nk_http_exchange *exchange);

/* Reads the client's address and credentials, and the user that http_call_identify has found. Must
 * be called on the HTTP thread. */
void http_call_read_caller(struct nk_http_exchange *exchange, struct gateway_caller *out_caller);

/* Sends a message of the key-value API as JSON. `json_flags` are those of nk_data_json_write, and
 * `etag` may be NULL. Thread-safe. */
void http_call_respond_message(struct nk_http_exchange *exchange, unsigned status,
                               const ProtobufCMessage *message, unsigned json_flags,
                               const char *etag);

/* Sends the error response for `err`, in the format of the exchange's route. Thread-safe. */
void http_call_respond_error(struct nk_http_exchange *exchange, enum nk_err err, const char *text);

/* Logs that a successful response could not be decoded, and sends an internal error. Must be called
 * from a request's `done` callback. */
void http_call_reject_response(struct gateway *gateway, struct nk_http_exchange *exchange);

/* Authorizes the client of an exchange. If access is denied, sends the error response and returns
 * false. Must be called on the HTTP thread. */
bool http_call_authorize(struct gateway *gateway, struct nk_http_exchange *exchange,
                         enum gateway_permission permission, struct nk_bytes key);
