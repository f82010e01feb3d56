#pragma once

/* What happens when the raft log or the identity of a store is damaged or missing.
 *
 * The votes of its replicas are lost with it, so they must never come back.  If the cluster has
 * other copies, the data is set aside below `lost/`, and the next start is that of a new store
 * under the same node_id: the groups replace the old one by themselves.  What was set aside is
 * kept until every shard is fully replicated again, even if the disk is short of space.  Until then
 * it may be the last copy of some data, because a power failure can corrupt several logs at once.
 * A copy of the old metadata is set aside as well, so that an operator can bring the store back.
 * Loop thread. */

#include "services/shardhost/host/host.h"

/* Whether the cluster can do without this store. */
bool store_reset_has_copies(const struct host *host);

/* During the start, which must fail then, also if this succeeds: the caller has locked and read the
 * old data.  Adds what has happened to `reason`.  False: the data stays as it is, because the store
 * may have the only copy, or the disk refuses. */
bool store_reset_set_aside(struct host *host, struct nk_text *reason);

void store_reset_load(struct host *host); /* at a start that has succeeded */

/* Has a worker maintain the empty file `replicated`, which exists while other stores hold two more
 * copies. A store that has lost its identity learns from the file that it can be replaced. */
void store_reset_keep_mark(struct host *host);

/* Once a second: that, and a worker removes what was set aside. */
void store_reset_tick(struct host *host);

/* Whether other nodes have copies of this store's data, judged without its metadata. */
bool store_reset_is_replaceable(const struct nk_config *config, const struct nk_fs *fs);

void store_reset_open(struct host *host);
void store_reset_close(struct host *host);
