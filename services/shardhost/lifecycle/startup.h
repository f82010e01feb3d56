#pragma once

/* Loads the store from its data directory at startup. */

#include "services/shardhost/replica/replica.h"

/* Loads host->identity, or creates it on the first start, and persists the new incarnation. Returns
 * NK_INVALID if the data belongs to another node, has a different total_shards, or lacks its
 * identity or Raft log. */
enum nk_err startup_load_identity(struct host *host, uint32_t *out_previous_support_ms,
                                  struct nk_text *reason);

/* Opens the Raft log, the group commit and every replica in the log. A corrupt shard is opened in
 * quarantine, and its log records are retained. */
enum nk_err startup_open_replicas(struct host *host, struct nk_text *reason);
