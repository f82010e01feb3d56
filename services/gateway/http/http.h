#pragma once

/* The gateway's HTTP side.  Turns a request into a gateway_request and back; decides nothing about
 * data.  The exchanges are common/ops_http's.
 *
 *   PUT    /kv/{key}   body: the value; ?ttl_ms=; If-Match, If-None-Match: *, Idempotency-Key
 *                      200, ETag, {"version":{"term":3,"index":14}}
 *   GET    /kv/{key}   ?consistency=
 *                      200, ETag, the value; Norikv-Ttl-Ms: milliseconds that the key still lives,
 *                      if it expires.  404: no such key
 *   HEAD   /kv/{key}   as GET, without the value
 *   DELETE /kv/{key}   If-Match, Idempotency-Key
 *                      200, {"tombstoned":true,"version":{…}}; false: there was no such key
 *   GET    /meta/cluster, /meta/targets   JSON
 *
 * {key} is everything between "/kv/" and the question mark, percent-decoded once: any bytes, also
 * '/' and "..".  An ETag is "term.index", the version of the key; If-Match takes exactly one.
 * Reads ignore conditions and idempotency keys.  A query parameter that the method does not have is
 * an error, as is one given twice.
 *
 * Errors are those of gRPC (services/gateway/request/status.h), with 414 for a key that is too
 * long. */

#include "common/env/http.h"
#include "services/gateway/gateway.h"

/* Valid as long as the gateway: from its init to its deinit. */
struct nk_http_handler gateway_http_handler(struct gateway *gateway);
