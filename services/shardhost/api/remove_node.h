#pragma once

/* SHARD_OP_REMOVE_NODE (Admin.RemoveNode) removes a node from the cluster permanently.
 *
 * The leader of the system shard marks the node's stores as removed in the cluster registry. The
 * leaders of the affected groups then replace its replicas (replica_repair.h), and gossip forgets
 * its processes. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Handles a packed RemoveNodeRequest. Any host accepts it and redirects the caller if necessary. */
void remove_node_serve(struct host *host, struct caller caller, uint64_t token,
                       struct nk_bytes message);

/* Returns whether this store was removed and the process should exit. A removed store keeps running
 * and voting until each of its Raft groups has a leader and has dropped the store from the
 * configuration. */
bool remove_node_is_complete(const struct host *host);
