#pragma once

/* Decides whether a store whose Raft log or identity is corrupt or missing may reset itself.
 *
 * The replicas of such a store have lost their votes, so they must never rejoin their groups. If
 * the cluster has other copies, the store is salvaged automatically (salvage/README.md), and the
 * groups replace it with the new store. All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

/* Returns whether the cluster has enough other copies to replace this store. */
bool store_reset_has_copies(const struct host *host);

/* Initializes the module after a successful startup. */
void store_reset_load(struct host *host);

/* Creates or removes the marker file `replaceable` on a worker. The file exists while other stores
 * have at least two more copies of the data. A store whose identity has been lost checks for the
 * file to determine whether it can safely be replaced. */
void store_reset_update_marker(struct host *host);

/* Returns whether other nodes have copies of this store's data. Does not read the store's
 * metadata. */
bool store_reset_is_replaceable(const struct nk_fs *fs);

void store_reset_open(struct host *host);
void store_reset_close(struct host *host);
