#pragma once

/* A synchronous gRPC client for the public API (proto/norikv/v1). Until the timeout expires, it
 * retries after transient failures such as a node restart, a missing leader or overload. Write
 * requests must therefore have an idempotency key. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/arena.h"
#include "common/base/text.h"

#include "services/admin/ctl/credentials.h"

struct client {
    /* The HOST:PORT of a gateway. */
    const char *address;

    /* The timeout for one call, including its retries. */
    uint64_t timeout_ms;

    /* How long to retry while connections are refused. */
    uint64_t connect_ms;
    struct credential_files files;

    /* Responses are allocated from this arena. */
    struct nk_arena *arena;
};

enum client_result {
    CLIENT_OK,
    /* A precondition failed, such as a version mismatch or a missing backup. */
    CLIENT_CONDITION,
    /* The request was rejected or could not be sent. Nothing was written. */
    CLIENT_REJECTED,
    /* No response was received, so a write may or may not have been applied. */
    CLIENT_UNKNOWN,
};

struct client_method {
    /* The full method name, such as "/norikv.v1.Kv/Put". */
    const char *path;
    const ProtobufCMessageDescriptor *response;

    /* Set if the method modifies data, so that a lost response leaves the outcome unknown. */
    bool writes;

    /* Set for a streaming method. The call is canceled after the first message. */
    bool streams;
};

/* Calls the method. On CLIENT_OK, sets *out_response to the response. Otherwise, `reason` holds a
 * one-line error message. If `out_http_port` is not NULL, it receives the node's HTTP port, or 0 if
 * the server does not report one. */
enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               uint16_t *out_http_port, struct nk_text *reason);
