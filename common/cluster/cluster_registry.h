#pragma once

/* The cluster registry records the stores of the cluster, the cluster-wide settings, and the
 * configuration with which each shard's Raft group starts.
 *
 * A store is the data directory of one shardhost. It has a random ID, so a node that starts with
 * an empty disk is a new store under the old node ID. The system shard holds the authoritative
 * registry, and every shardhost keeps a copy of a committed version. A copy may be out of date, so
 * a store that it does not list is unknown, never lost.
 *
 * This module is the data structure and its state transitions. It performs no I/O, and a registry
 * may be used on any one thread at a time. services/shardhost/membership/membership.h replicates
 * it. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/cluster/cluster_settings.h"

/* The first release that has a registry, in the format of version.h. */
#define NK_REGISTRY_SINCE_VERSION ((uint32_t)0x000600)

#define NK_ZONE_BYTES_MAX         ((size_t)64)

enum nk_store_state {
    /* The registry has no record of the store. */
    NK_STORE_UNKNOWN = 0,

    /* The store holds replicas and may receive new ones. */
    NK_STORE_ACTIVE = 1,

    /* The store holds replicas but receives no new ones. */
    NK_STORE_DECOMMISSIONING = 2,

    /* The node now runs another store, so leaders replace this store's replicas. The disk may only
     * have been unmounted, so the store still votes in every group that lists it. */
    NK_STORE_REPLACED = 3,

    /* The store has left the cluster permanently. */
    NK_STORE_REMOVED = 4,
};

struct nk_store_record {
    uint64_t store;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];

    /* The failure domain of the node, or "" if it has none. */
    char zone[NK_ZONE_BYTES_MAX + 1];
    enum nk_store_state state;
};

/* Orders the committed versions of a registry. The zero value is older than every version. */
struct nk_registry_version {
    /* The number of times that the system shard was rebuilt after losing its quorum. */
    uint64_t recovery;

    /* The index of the system shard's log entry that wrote this version. */
    uint64_t index;
};

/* The configuration with which a Raft group starts. The first `voter_count` members are voters,
 * and the others are learners. Member i has the replica ID first_replica_id + i. */
struct nk_first_configuration {
    uint64_t first_replica_id;

    /* Positions in the registry's `stores`. */
    uint16_t members[NK_REPLICAS_MAX];
    uint8_t member_count;
    uint8_t voter_count;
};

/* The zero value is an empty registry. The registry owns its arrays. */
struct nk_cluster_registry {
    uint8_t cluster_id[16];
    struct nk_registry_version version;

    /* The oldest release that may run in the cluster, in the format of version.h. */
    uint32_t cluster_version;
    struct nk_cluster_settings settings;

    /* Records are never deleted or reordered. At most one store of a node is in service, which
     * means active or decommissioning. */
    struct nk_store_record *stores;
    size_t store_count;

    /* settings.total_shards entries that never change, or NULL in a summary. */
    struct nk_first_configuration *first_configurations;
};

void nk_cluster_registry_deinit(struct nk_cluster_registry *registry);

/* Makes a deep copy. The caller must release it with nk_cluster_registry_deinit. */
void nk_cluster_registry_copy(const struct nk_cluster_registry *registry,
                              struct nk_cluster_registry *out_copy);

/* Returns a negative number, 0 or a positive number if `a` is older than, equal to or newer than
 * `b`. */
int nk_registry_version_compare(struct nk_registry_version a, struct nk_registry_version b);

/* ---- Queries ---- */

/* Returns whether a store in this state is the current store of its node. */
static inline bool nk_store_in_service(enum nk_store_state state)
{
    return state == NK_STORE_ACTIVE || state == NK_STORE_DECOMMISSIONING;
}

/* Returns whether leaders may evict the replicas of a store in this state. */
static inline bool nk_store_is_lost(enum nk_store_state state)
{
    return state == NK_STORE_REPLACED || state == NK_STORE_REMOVED;
}

/* Returns the record of a store, or NULL. It is valid until the registry changes. */
const struct nk_store_record *nk_cluster_registry_find(const struct nk_cluster_registry *registry,
                                                       uint64_t store);

/* Returns the record of the store that is in service on a node, or NULL. It is valid until the
 * registry changes. */
const struct nk_store_record *
nk_cluster_registry_find_node(const struct nk_cluster_registry *registry, const char *node_id);

enum nk_store_state nk_cluster_registry_state(const struct nk_cluster_registry *registry,
                                              uint64_t store);

/* Returns the number of stores in the given state. */
size_t nk_cluster_registry_count(const struct nk_cluster_registry *registry,
                                 enum nk_store_state state);

/* Returns the number of replicas to which a shard grows if there are enough stores. */
size_t nk_cluster_registry_replication_factor(const struct nk_cluster_registry *registry,
                                              uint32_t shard);

/* Returns the number of replicas that a shard should have: the smaller of its replication factor
 * and the number of active stores. The system shard has the number settings.total_shards. */
size_t nk_cluster_registry_expected_replicas(const struct nk_cluster_registry *registry,
                                             uint32_t shard);

/* ---- State transitions ---- */

/* Appends a record without changing any other. Returns NK_EXISTS if the store already has a record,
 * NK_BUSY if the registry has NK_STORES_MAX records, or NK_INVALID if the store ID is 0, the node
 * ID is malformed, or the node would have two stores in service. */
NK_MUST_CHECK enum nk_err nk_cluster_registry_add(struct nk_cluster_registry *registry,
                                                  uint64_t store, const char *node_id,
                                                  enum nk_store_state state);

/* Makes `store` the active store of its node, and marks the node's previous store as replaced. The
 * store is either new or was itself replaced, as when a node gets its original disk back.
 *
 * Returns NK_EXISTS if the store is already in service, NK_CONFLICT if it was removed or belongs to
 * another node, or an error of nk_cluster_registry_add. The registry is then unchanged. */
NK_MUST_CHECK enum nk_err nk_cluster_registry_join(struct nk_cluster_registry *registry,
                                                   uint64_t store, const char *node_id);

/* Writes the name under which a store is recorded while its node ID is unknown. The record gets the
 * real node ID when the store joins. */
void nk_store_placeholder_name(uint64_t store, char out_name[NK_NODE_ID_BYTES_MAX + 1]);

/* Marks every store of a node as removed. Returns the number of records that changed. */
size_t nk_cluster_registry_remove_node(struct nk_cluster_registry *registry, const char *node_id);

/* Marks every replaced store as removed. The caller must know that no group lists any of them.
 * Returns the number of records that changed. */
size_t nk_cluster_registry_retire_replaced(struct nk_cluster_registry *registry);

/* ---- Encoding ---- */

enum nk_registry_extent {
    NK_REGISTRY_COMPLETE,

    /* Omits the first configurations, which only shardhosts need. */
    NK_REGISTRY_SUMMARY,
};

/* Appends the registry as a packed ClusterRegistry message (registry.proto). */
void nk_cluster_registry_encode(const struct nk_cluster_registry *registry,
                                enum nk_registry_extent extent, struct nk_buf *out);

/* Decodes and validates untrusted bytes. The caller must release the result with
 * nk_cluster_registry_deinit. Returns NK_FORMAT_TOO_NEW if a later release wrote the bytes, or
 * NK_CORRUPT if they are not a valid registry of the given extent. */
NK_MUST_CHECK enum nk_err nk_cluster_registry_decode(struct nk_bytes bytes,
                                                     enum nk_registry_extent extent,
                                                     struct nk_cluster_registry *out_registry);
