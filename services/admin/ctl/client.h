#pragma once

/* Calls of the public API (proto/norikv/v1) over gRPC, one after the other.  The client sends a
 * request again, within its time, after every failure that may pass: a node that restarts, a shard
 * without a leader, overload.  So a request that writes must have an idempotency key. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/arena.h"
#include "common/base/text.h"

#include "services/admin/ctl/credentials.h"

struct client {
    const char *address; /* host:port of a gateway */
    uint64_t timeout_ms; /* for one call, with all its attempts */
    uint64_t connect_ms; /* for how much of it a connection may be refused */
    struct credential_files files;
    struct nk_arena *arena; /* responses live in it */
};

enum client_result {
    CLIENT_OK,
    CLIENT_CONDITION, /* a key has another version; a backup is not there; and so on */
    CLIENT_REFUSED,   /* or not reached in time; nothing was written */
    CLIENT_UNKNOWN,   /* no answer: a write may have happened or not */
};

struct client_method {
    const char *path; /* "/norikv.v1.Kv/Put" */
    const ProtobufCMessageDescriptor *response;
    bool writes;  /* an answer that does not come leaves the outcome open */
    bool streams; /* the call is ended after the first message */
};

/* Calls the method.  On CLIENT_OK *out_response is a
 * message of the method's type, else `reason` has one line.  `out_http_port`, which may be NULL,
 * gets the port of the node's HTTP routes, 0 if the server does not name it. */
enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               uint16_t *out_http_port, struct nk_text *reason);
