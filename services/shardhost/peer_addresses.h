#pragma once

/* What is known of the stores of this cluster: the node that each belongs to, and its last address.
 * Kept in meta/shardhost, so a restarted host reaches its peers without gossip, and can tell whose
 * a replica is whose store was lost.  One value, little-endian:
 *   0   4   crc32c of all after
 *   4       for each store: its id (8), two texts with their lengths before (1): node, address; no
 *           address: the node has another store now; "-": it was removed from the cluster
 *
 * Stores of the last two kinds are lost: their data never comes back.  A removal is for ever.  The
 * hosts tell each other of it through gossip, so each one has it.  Loop thread. */

#include "services/shardhost/host.h"

/* Reads what the last start has kept; damage is ignored, since gossip knows it, too. */
void peer_addresses_open(struct host *host);

/* Connects to the peers of the last start. */
void peer_addresses_connect(struct host *host);

/* Connects to the shardhosts of this cluster that its state names, and keeps what has changed.
 * False: nothing has. */
bool peer_addresses_follow(struct host *host);

/* The stores of the other nodes that are not lost, also those that gossip does not name now;
 * returns how many. */
size_t peer_addresses_stores(const struct host *host, uint64_t *out_stores, size_t capacity);

/* The node of a store that gossip does not name now; "": not known.  Borrowed until the next
 * peer_addresses_follow. */
const char *peer_addresses_node(const struct host *host, uint64_t store);

/* Whether gossip names all stores that are not lost. */
bool peer_addresses_are_named(const struct host *host);

/* The node is gone for good: its stores were removed from the cluster.  Followed by
 * peer_addresses_follow. */
void peer_addresses_remove(struct host *host, const char *node_id);

/* Whether a store belongs to the node, or did. */
bool peer_addresses_knows(const struct host *host, const char *node_id);

/* Its node has another store now, or it was removed; the latter also of the own store. */
bool peer_addresses_lost(const struct host *host, uint64_t store);

/* Neither this host nor gossip has ever known the store: it was gone before this one joined. */
bool peer_addresses_unknown(const struct host *host, uint64_t store);
