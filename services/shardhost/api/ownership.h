#pragma once

/* Rejects requests for keys that belong to another shard.
 *
 * A key that is written to the wrong shard can never be read again, and a read from the wrong shard
 * reports an existing key as missing. The shardhost therefore does not rely on the sender to use
 * the cluster's value of cluster.hash_tags. All functions must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

/* Returns true if `key` belongs to the request's shard. Every key belongs to the system shard.
 * Otherwise, responds to the request and returns false. The response is NK_INVALID, or the
 * retryable NK_UNAVAILABLE if the key has a hash tag and this host does not know yet whether the
 * cluster uses hash tags. */
NK_MUST_CHECK bool ownership_require_key(const struct request *request, struct nk_bytes key);

/* Checks the keys of a transaction like ownership_require_key. They must also have the same routing
 * key, which a gateway cannot verify until it knows whether the cluster uses hash tags. */
NK_MUST_CHECK bool ownership_require_keys(const struct request *request,
                                          const struct nk_bytes *keys, size_t count);

/* Returns true if the host knows the cluster version, and membership_hash_tags is therefore valid.
 * Otherwise, responds to the request with NK_UNAVAILABLE and returns false. */
NK_MUST_CHECK bool ownership_require_settings(const struct request *request);
