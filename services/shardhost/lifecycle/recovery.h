#pragma once

/* Startup on existing data. */

#include "services/shardhost/replica/replica.h"

/* Reads host->identity; makes it at the first start.  Each start writes it.  NK_INVALID: the data
 * belongs to another node, has another total_shards, or has no identity or no raft log. */
NK_MUST_CHECK enum nk_err recovery_identify(struct host *host, uint32_t *out_previous_support_ms,
                                            struct nk_text *reason);

/* Opens the raft log, the group commit, and every replica that the log has.  A shard whose data is
 * damaged is opened quarantined, and the log keeps its records. */
NK_MUST_CHECK enum nk_err recovery_run(struct host *host, struct nk_text *reason);
