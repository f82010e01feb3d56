#pragma once

/* The initial configuration of the system shard, saved by the store that bootstraps a cluster.
 *
 * The record is the value "system-shard" in meta/shardhost, and is persisted before the cluster ID
 * is written to the identity. A store that crashes between the two writes has not created a
 * cluster, and deletes the record if it joins another cluster.
 *
 * The encoding is little-endian:
 *
 *   0   4   version, 1
 *   4   n   the configuration (raft_configuration_encode)
 *   ..  4   CRC-32C of the preceding bytes */

#include "common/service/service.h"
#include "services/shardhost/engine/raft/raft.h"

struct bootstrap_record {
    struct raft_configuration first;
};

/* Reads the record. Returns NK_NOT_FOUND if this store did not bootstrap a cluster. */
enum nk_err bootstrap_record_read(const struct nk_meta *meta, struct bootstrap_record *out_record);

/* Writes the record durably. */
enum nk_err bootstrap_record_write(const struct nk_meta *meta,
                                   const struct bootstrap_record *record);
enum nk_err bootstrap_record_remove(const struct nk_meta *meta);
