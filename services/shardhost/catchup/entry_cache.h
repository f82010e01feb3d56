#pragma once

/* Limits the entry cache, which consists of the applied log entries that the Raft groups of this
 * host keep in memory for lagging followers. */

#include "services/shardhost/host/host.h"

/* Evicts an eighth of the entry cache when the cache exceeds raft.entry_cache_bytes. Entries that
 * no replica is waiting for are evicted first. Leaders cache such entries for offline replicas, and
 * followers cache them in case they are elected. Within each of the two categories, the groups with
 * the largest caches are trimmed first. Must be called on the event loop thread. */
void entry_cache_trim(struct host *host);
