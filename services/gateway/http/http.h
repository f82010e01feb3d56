#pragma once

/* The gateway's HTTP frontend. It only translates between common/http exchanges and
 * gateway_request objects.
 *
 *   PUT    /kv/{key}   body: the value; ?ttl_ms=, ?keep_ttl=; If-Match, If-None-Match: *,
 *                      Idempotency-Key
 *                      200, ETag, {"version":{"term":3,"index":14}}
 *   GET    /kv/{key}   ?consistency=; If-None-Match
 *                      200, ETag, the value; 404 if the key does not exist
 *                      304, ETag and no body if If-None-Match matches the key's version
 *                      Norikv-Ttl-Ms is the remaining lifetime of a key that has a TTL.
 *   HEAD   /kv/{key}   same as GET, without the body
 *   DELETE /kv/{key}   If-Match, Idempotency-Key
 *                      200, {"tombstoned":true,"version":{…}}; false if the key did not exist
 *   POST   /kv/{key}   ?increment=, ?ttl_ms=; Idempotency-Key
 *                      200, ETag, {"value":7,"version":{…}}
 *   PATCH  /kv/{key}   ?ttl_ms=; If-Match, Idempotency-Key
 *                      200, ETag, {"version":{…}}; 404 if the key does not exist
 *   GET    /kv         the fields of a ScanRequest as query parameters; 200, a ScanResponse
 *   POST   /batch      body: a BatchRequest; 200, a BatchResponse
 *   POST   /txn        body: a TxnRequest; Idempotency-Key
 *                      200, a TxnResponse; 412 with the same body if it did not succeed
 *   GET    /time       200, a GetTimeResponse
 *   GET    /watch      ?key= or ?prefix=&start=&end=; Last-Event-ID
 *                      200, server-sent events
 *   GET    /meta/cluster, /meta/targets, /meta/backup, /meta/placement, /meta/load   JSON
 *   GET    /meta/problems, /meta/hotkeys, /meta/keyspaces, /meta/user   JSON
 *   GET    /meta/usage, /metrics/keyspaces   ?keyspace=; JSON, and the same data for Prometheus
 *   GET    /           the console
 *   POST   /v3/...     etcd's JSON interface, which also has GET /version (etcd_routes.c)
 *
 * {key} is the path after "/kv/", percent-decoded once. It may contain any bytes, including '/' and
 * "..". An ETag is the key's version as "term.index", and If-Match accepts exactly one ETag. Reads
 * ignore If-Match and idempotency keys. Writes also accept ?retry_until_ms=. Unknown and duplicate
 * query parameters are rejected.
 *
 * Messages are encoded as described in common/data_json/README.md.
 *
 * Errors are mapped as in services/gateway/request/status.h, except that an oversized key returns
 * 414. */

#include "common/env/http.h"
#include "services/gateway/gateway.h"

/* Returns the HTTP handler, which is valid for the lifetime of the gateway. */
struct nk_http_handler gateway_http_handler(struct gateway *gateway);

/* Returns whether etcd's clients and probes use a path, which the gRPC port then serves too. */
bool gateway_http_is_etcd_route(const char *path);
