#pragma once

/* The peer list contains the node ID and the last known address of each store in this cluster. It
 * is saved in meta/shardhost, so that a restarted host can reach its peers without gossip.
 *
 * The list is built from gossip, so it must not be used to conclude that a store is lost.
 *
 * The value is little-endian. It starts with a CRC-32C of the remaining bytes (4 bytes). For each
 * store, it then has the store ID (8 bytes), the node ID and the address. Each string ends with a
 * NUL and is preceded by its length including the NUL (1 byte). The address is empty if the node
 * now runs another store, "-" if the store was removed, and "?" if the address was discarded
 * because the data directory was relocated (common/service/relocation.h).
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

/* Reads the saved list. A corrupt list is ignored, because gossip supplies the addresses again. */
void peer_addresses_load(struct host *host);

/* Connects to the peers in the saved list. */
void peer_addresses_connect(struct host *host);

/* Updates the list from gossip and the registry, connects to new peers, and reports the removed
 * stores to gossip so that it forgets their processes. */
void peer_addresses_update(struct host *host);

/* Writes the IDs of the other stores that have an address to `out_stores`. Returns their number. */
size_t peer_addresses_stores(const struct host *host, uint64_t *out_stores, size_t capacity);

/* Returns the node ID of a store, or "" if the list does not have it. The result is valid until
 * the list is updated. */
const char *peer_addresses_node(const struct host *host, uint64_t store);

void peer_addresses_open(struct host *host);
void peer_addresses_close(struct host *host);

/* Returns whether gossip or the registry has changed since the last peer_addresses_update. */
bool peer_addresses_are_stale(const struct host *host);

/* Marks the list as stale after a change that did not come from gossip. */
void peer_addresses_invalidate(struct host *host);

/* Returns the node that runs or ran the store, or "" if it is unknown. */
const char *peer_addresses_resolve_node(const struct host *host, uint64_t store);

/* Returns the store that leads the shard according to gossip, or 0 if it is unknown or is this
 * store. */
uint64_t peer_addresses_gossiped_leader(const struct host *host, uint32_t shard);
