#pragma once

/* Lists and releases the obsolete data that a host does not delete by itself, for example because
 * its release check has failed (repair/release_check.h). All functions must be called on the event
 * loop thread. */

#include "services/shardhost/host/host.h"

/* The lists contain shard IDs as uint32_t, in ascending order. */
struct obsolete_data {
    /* The contents of lost/. */
    uint64_t lost_bytes;
    struct nk_buf lost_shards;

    /* The contents of salvaged/. */
    uint64_t salvaged_bytes;

    /* The tables that snapshots will replace. */
    uint64_t replica_bytes;
    struct nk_buf replica_shards;
};

/* Returns the data that only an operator can release. The caller must release the lists with
 * release_data_deinit. */
struct obsolete_data release_data_list(const struct host *host);
void release_data_deinit(struct obsolete_data *data);

/* Handles SHARD_OP_RELEASE_DATA (Admin.ReleaseData), which deletes the listed data of one kind. */
void release_data_serve(struct host *host, struct caller caller,
                        const Norikv__Internal__V1__ShardRequest *request);
