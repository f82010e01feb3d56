#pragma once

/* Loads the state of several replicas into the CPU cache before they are processed.
 *
 * With many shards, consecutive requests and messages belong to different replicas, whose state is
 * rarely cached. Processing them one by one would wait for dozens of cache misses in sequence. The
 * loops of gets, writes and scans therefore warm NK_WARM_GROUP_MAX replicas at a time
 * (common/base/warm.h). All functions must be called on the event loop thread. */

#include "common/base/warm.h"
#include "services/shardhost/replica/replica.h"

/* The parts to warm in addition to the state that every Raft step uses. They can be combined. */
enum warm_parts {
    WARM_RAFT_ONLY = 0,

    /* The shared log's index for the shard. */
    WARM_LOG = 1,

    /* The state machine and the LSM tree. */
    WARM_STATE = 2,
};

/* Warms the replicas of up to NK_WARM_GROUP_MAX shards. Shard IDs that are out of range or have no
 * replica on this host are ignored. */
void warming_load_shards(const struct host *host, const uint32_t *shards, size_t count,
                         unsigned parts);

/* Warms the search path of keys[i] in the memtable of shards[i], for up to NK_WARM_GROUP_MAX keys.
 * Empty keys and shards without a running replica are ignored. */
void warming_load_keys(const struct host *host, const uint32_t *shards, const struct nk_bytes *keys,
                       size_t count);

/* These functions warm only the state with which a scan checks the leases, or starts to search the
 * trees, of up to NK_WARM_GROUP_MAX shards. The IDs must be valid. */
void warming_load_leases(const struct host *host, const uint32_t *shards, size_t count);
void warming_load_trees(const struct host *host, const uint32_t *shards, size_t count);

/* Works like work_batch_pop, but warms the Raft state of the following replicas. */
struct replica *warming_pop(struct work_batch *batch);

/* Warms the first replicas of WORK_APPLY, their next entries, and the memtables for those entries.
 * Returns the number of replicas. */
size_t warming_load_apply_queue(const struct host *host);

/* Warms the memtable for the puts to a keyspace in the first NK_WARM_GROUP_MAX of `count`
 * entries. */
void warming_load_puts(const struct replica *replica, const struct raft_entry *entries,
                       size_t count);
