#pragma once

/* Rejects requests for keys that belong to another shard.
 *
 * A key that is written to the wrong shard can never be read again, and a read from the wrong shard
 * reports an existing key as missing. The shardhost therefore does not rely on the sender to route
 * keys correctly. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns true if `key` belongs to the request's shard. Every key belongs to the system shard.
 * Otherwise, responds to the request with NK_INVALID and returns false. */
[[nodiscard]] bool ownership_require_key(const struct request *request, struct nk_bytes key);

/* Checks the keys of a transaction like ownership_require_key. They must also have the same routing
 * key. */
[[nodiscard]] bool ownership_require_keys(const struct request *request,
                                          const struct nk_bytes *keys, size_t count);
