#pragma once

/* Builds the first version of the cluster registry, either for a new cluster or at the end of an
 * upgrade from 0.5. Only the leader of the system shard does this (registry_leader.h). */

#include "common/registry/cluster_registry.h"
#include "services/shardhost/engine/kv/kv.h"

struct host;

/* The records that release 0.5 kept in the system shard. The zero value is empty. */
struct legacy_records {
    /* Whether the system shard holds any record of release 0.5. */
    bool found;

    /* For each shard that release 0.5 began to use, in ascending order: the shard number (4 bytes),
     * a length (4 bytes) and its first configuration as encoded by raft_configuration_encode. */
    struct nk_buf first_configurations;
};

/* Reads the legacy records from a snapshot of the system shard. Blocks on the disk, so it must run
 * on a worker. Returns the errors of kv_reader_get. The caller must release the buffer, even after
 * an error. */
NK_MUST_CHECK enum nk_err registry_seed_read_legacy(const struct kv_reader *reader,
                                                    uint32_t total_shards,
                                                    struct legacy_records *out_records);

/* Builds the registry, which the caller must release with nk_cluster_registry_deinit. Returns false
 * if it cannot be built yet, and adds the reason to `reason`. Must be called on the event loop
 * thread of the host that leads the system shard. */
NK_MUST_CHECK bool registry_seed_build(const struct host *host, const struct legacy_records *legacy,
                                       struct nk_cluster_registry *out_registry,
                                       struct nk_text *reason);
