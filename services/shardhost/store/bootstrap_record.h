#pragma once

/* The configuration that the system shard begins with, on the store that founds a cluster.  One
 * value in meta/shardhost, "system-shard", durable before the identity names the cluster.  A store
 * that dies in between has founded nothing, and removes the value if it joins another cluster.
 *
 * Little-endian:
 *   0   4   version, 1
 *   4   1   unused
 *   5   n   the configuration (raft_configuration_encode)
 *  ..   4   crc32c of all before */

#include "common/service/service.h"
#include "services/shardhost/raft/raft.h"

struct bootstrap_record {
    struct raft_configuration first;
};

/* NK_NOT_FOUND: this store has not founded its cluster, if it has one. */
NK_MUST_CHECK enum nk_err bootstrap_record_read(const struct nk_meta *meta,
                                                struct bootstrap_record *out_record);

/* Durable when it returns. */
NK_MUST_CHECK enum nk_err bootstrap_record_write(const struct nk_meta *meta,
                                                 const struct bootstrap_record *record);
NK_MUST_CHECK enum nk_err bootstrap_record_remove(const struct nk_meta *meta);
