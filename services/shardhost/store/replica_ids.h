#pragma once

/* The highest id that a replica of each shard has ever had in this data_dir.
 *
 * A replica is created only with a higher one: neither a late message nor a lost raft log may bring
 * back a replica that has forgotten its vote.  So the id is kept outside of the raft log, in
 * meta/shardhost, and durable before the first vote or acknowledgement of the replica leaves.  But
 * the first record of the replica is durable in the log before that: if the log does not know an id
 * that is kept, it was lost.
 *
 * 1,024 shards share one value, "replica-ids/<number>", little-endian:
 *   0   4   version, 1
 *   4  8n   the highest id of each shard, 0: none; the last value has fewer shards
 *  ..   4   crc32c of all before */

#include "common/service/service.h"

struct replica_ids {
    const struct nk_meta *meta;
    uint32_t shard_count;
    uint64_t *highest; /* by shard */
    bool *changed;     /* by value: not written yet */
};

/* Reads them.  On failure there is a reason, and nothing to close. */
NK_MUST_CHECK enum nk_err replica_ids_open(const struct nk_service_context *context,
                                           struct replica_ids *out_ids, struct nk_text *reason);
void replica_ids_close(struct replica_ids *ids);

/* Forgets all of them, durably: for a new store, whose id no old message names. */
NK_MUST_CHECK enum nk_err replica_ids_remove(const struct nk_service_context *context);

/* Raises the id of a shard; replica_ids_write makes that durable. */
void replica_ids_raise(struct replica_ids *ids, uint32_t shard, uint64_t id);

/* One transaction for each value that has changed.  What failed is tried again by the next call.
 * Waits for the disk, so a worker calls it; no id is raised meanwhile. */
NK_MUST_CHECK enum nk_err replica_ids_write(struct replica_ids *ids);
