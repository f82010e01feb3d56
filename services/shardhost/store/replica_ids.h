#pragma once

/* Records the highest replica ID that each shard has ever had in this data directory.
 *
 * A new replica must have a higher ID, so that neither a delayed message nor the loss of the Raft
 * log can cause a replica to be recreated without its earlier vote. The IDs are therefore stored
 * outside the log, in meta/shardhost. An ID is persisted after the replica's first log record and
 * before its first vote or acknowledgment is sent. A stored ID that is absent from the log thus
 * proves that the log has lost data.
 *
 * Each value "replica-ids/<number>" covers 1,024 shards, except that the last may cover fewer. The
 * encoding is little-endian:
 *
 *   0    4   version, 1
 *   4   8n   the highest ID of each shard, or 0
 *   ..   4   CRC-32C of the preceding bytes */

#include "common/registry/replica_id.h"
#include "common/service/service.h"

/* Returns whether a salvage has assigned the ID. It uses the IDs of term 0, which has no leader. */
static inline bool replica_ids_is_salvaged(uint64_t id)
{
    return id >= REPLICA_IDS_ADDED_MIN && id < REPLICA_IDS_ADDED_MIN + REPLICA_IDS_PER_TERM;
}

struct replica_ids {
    const struct nk_meta *meta;
    uint32_t shard_count;

    /* Indexed by shard ID. */
    uint64_t *highest;

    /* One dirty flag for each metadata value. */
    bool *changed;
};

/* Loads the IDs. On failure, fills in `reason` and leaves nothing to close. */
enum nk_err replica_ids_open(const struct nk_service_context *context, struct replica_ids *out_ids,
                             struct nk_text *reason);
void replica_ids_close(struct replica_ids *ids);

/* Durably deletes all IDs. This is safe only for a new store, because no old message can be
 * addressed to it. */
enum nk_err replica_ids_remove(const struct nk_service_context *context);

/* Raises the ID of a shard in memory. Call replica_ids_write to persist it. */
void replica_ids_raise(struct replica_ids *ids, uint32_t shard, uint64_t id);

/* Writes each dirty value in its own transaction. Failed writes are retried by the next call.
 * Blocks on the disk, so it must run on a worker, and no ID may be raised while it runs. */
enum nk_err replica_ids_write(struct replica_ids *ids);
