#pragma once

/* SHARD_OP_REMOVE_NODE (Admin.RemoveNode) removes a node from the cluster permanently.
 *
 * The leader of the system shard marks the node's stores as removed in the cluster registry. The
 * leaders of the affected groups then replace its replicas (growth.h), and gossip forgets its
 * processes. All functions must be called on the event loop thread. */

#include "services/shardhost/shard.h"

/* Handles a packed RemoveNodeRequest. Any host accepts it and redirects the caller if necessary. */
void departures_serve(struct host *host, struct caller caller, struct nk_bytes message);

/* Returns whether this store was removed and the process should exit. A removed store keeps running
 * and voting until each of its groups has a leader and no longer lists it. */
bool departures_over(const struct host *host);
