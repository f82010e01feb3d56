#pragma once

/* The errors of the etcd API. The texts must be those of etcd, because clients compare them as
 * strings.
 *
 * Inside the gateway, a request for the etcd API fails with an ordinary error, which retains the
 * distinctions that the metrics need. A frontend converts that error with etcd_error_for_client.
 * All functions are thread-safe. */

#include "common/base/arena.h"
#include "services/gateway/etcd/messages.h"
#include "services/gateway/request/request.h"

/* `err` selects the status code (request/status.h). */
struct etcd_error {
    enum nk_err err;
    const char *text;
};

#define ETCD_ERROR(err, text)   ((struct etcd_error){(err), (text)})

#define ETCD_OK                 ETCD_ERROR(NK_OK, "")
#define ETCD_MALFORMED          ETCD_ERROR(NK_INVALID, "grpc: error unmarshalling request")
#define ETCD_NO_LEADER          ETCD_ERROR(NK_UNAVAILABLE, "etcdserver: no leader")
#define ETCD_KEY_NOT_FOUND      ETCD_ERROR(NK_INVALID, "etcdserver: key not found")
#define ETCD_TOO_LARGE          ETCD_ERROR(NK_TOO_LARGE, "etcdserver: request is too large")
#define ETCD_OVERLOADED         ETCD_ERROR(NK_BUSY, "etcdserver: too many requests")
#define ETCD_NO_SUCH_KEYSPACE   ETCD_ERROR(NK_NOT_FOUND, "no such keyspace")
#define ETCD_KEYSPACE_CHANGED   ETCD_ERROR(NK_DENIED, "the keyspace of this user has changed")

#define ETCD_TOO_MANY_OPS_TEXT  "etcdserver: too many operations in txn request"
#define ETCD_COMPACTED_TEXT     "etcdserver: mvcc: required revision has been compacted"
#define ETCD_DUPLICATE_KEY_TEXT "etcdserver: duplicate key given in txn request"

/* The start of the message for a response that exceeds the limit. */
#define ETCD_RESPONSE_FULL_TEXT "grpc: trying to send message larger than max"

/* Returns the error for a request that could not be decoded into `arena`. */
static inline struct etcd_error etcd_error_of_decoding(const struct nk_arena *arena)
{
    return arena->is_exhausted ? ETCD_TOO_LARGE : ETCD_MALFORMED;
}

/* Returns the error for a KeyspaceResponse. */
struct etcd_error etcd_error_of_response(const keyspace_response *response);

/* Returns the status that etcd would send in place of the gateway's error. If etcd has no
 * equivalent, the result is `error` itself. */
struct etcd_error etcd_error_for_client(struct etcd_error error,
                                        const struct gateway_caller *caller);

/* Returns what to use instead of an etcd method that is not served, or NULL if the gRPC path does
 * not belong to etcd. */
const char *etcd_alternative_to(struct nk_bytes path);

/* Returns the same for the part of a JSON route that follows "/v3/". The result is never NULL. */
const char *etcd_alternative_to_route(const char *route);
