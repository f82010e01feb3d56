#pragma once

/* Maps error codes to gRPC and HTTP statuses. The gRPC codes are defined at
 * https://grpc.io/docs/guides/status-codes. */

#include "common/base/err.h"
#include "common/base/text.h"
#include "services/gateway/request/request.h"

#define GATEWAY_GRPC_DEADLINE_EXCEEDED 4
#define GATEWAY_GRPC_UNAVAILABLE       14

/* The details of an internal error are logged instead of being sent to the client. */
#define GATEWAY_GRPC_INTERNAL          13

struct gateway_status {
    enum nk_err err;
    int grpc;

    /* The name of the gRPC status, which is also the "code" field of HTTP errors. */
    const char *name;
    int http;

    /* If not empty, the message starts with this prefix and a colon. */
    const char *prefix;
};

/* Returns the status for an error code, or INTERNAL if the code has no mapping. */
const struct gateway_status *gateway_status_of(enum nk_err err);

/* Returns whether the error means that a shard was unavailable or did not respond in time. */
bool gateway_is_unavailable(enum nk_err err);

/* Appends the prefix and the message. The prefix is omitted if the message already starts with
 * it. */
void gateway_status_text(const struct gateway_status *status, const char *message,
                         struct nk_text *text);

/* Stores `err` and its status message as the request's result, without completing the request.
 * `message` may contain invalid UTF-8, and must not point into request->text. */
void gateway_request_set_error(struct gateway_request *request, enum nk_err err,
                               const char *message);
