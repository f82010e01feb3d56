#pragma once

/* Replaces a store whose Raft log or identity is corrupt or missing.
 *
 * The replicas of such a store have lost their votes, so they must never rejoin their groups. If
 * the cluster has other copies, the data is moved to `lost/`, and the next start creates a new
 * store with the same node_id. The groups then replace the old store automatically.
 *
 * The old data may be the last copy, because a power failure can corrupt several logs at once, so
 * lost_data.h deletes it only on evidence. A
 * copy of the old metadata is saved as well, so that an operator can restore the store. All
 * functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

/* Returns whether the cluster has enough other copies to replace this store. */
bool store_reset_has_copies(const struct host *host);

/* Moves the data to `lost/` and appends the outcome to `reason`. Startup must fail afterward even
 * on success, because the caller has already locked and read the old data. Returns false if the
 * data was left in place, because it may be the only copy or because of an I/O error. */
bool store_reset_set_aside(struct host *host, struct nk_text *reason);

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
