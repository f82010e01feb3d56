#pragma once

/* The cluster registry records the stores in the cluster, the cluster-wide settings, and the
 * initial configuration of each shard's Raft group.
 *
 * A store is the data directory of one shardhost. Store IDs are random, so a node that restarts
 * with an empty disk has a new store ID but the same node ID. The system shard stores the
 * authoritative registry, and every shardhost keeps a copy of a committed version. Because a copy
 * may be out of date, a store that is missing from the copy must be treated as unknown rather than
 * lost.
 *
 * This module implements the data structure and its state transitions. It performs no I/O and is
 * not thread-safe, but may be used from any thread. Replication is implemented in
 * services/shardhost/membership/membership.h. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/registry/cluster_settings.h"
#include "common/placement/placement.h"

enum nk_store_state {
    /* The registry has no record of the store. */
    NK_STORE_UNKNOWN = 0,

    /* The store hosts replicas, and new replicas may be placed on it. */
    NK_STORE_ACTIVE = 1,

    /* The store still hosts replicas, but no new replicas are placed on it. */
    NK_STORE_DECOMMISSIONING = 2,

    /* The node has restarted with a different store, so shard leaders replace this store's
     * replicas. The original disk may only have been unmounted, so this store can still vote in
     * every Raft group whose configuration includes it. */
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

    /* Set on a removed store that was declared lost in a recovery. Its Raft groups may have been
     * restarted without it, so no process accepts its frames (see bus.h). */
    bool banned;
};

/* Orders the committed versions of a registry. The zero value is older than every version. */
struct nk_registry_version {
    /* The number of versions that `norikvctl recover` has issued without the system shard. */
    uint64_t recovery;

    /* The index of the system shard's log entry that wrote this version, or 0 for a version that
     * a recovery has issued. */
    uint64_t index;
};

/* The configuration with which a Raft group starts. The first `voter_count` members are voters,
 * and the others are learners. Member i has the replica ID i + 1. */
struct nk_first_configuration {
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

    /* Set while an operator prevents `cluster_version` from advancing. */
    bool version_held;
    struct nk_cluster_settings settings;

    /* The highest number of replicas per data shard that the cluster had nodes for before it lost a
     * node. It never exceeds the replication factor. */
    uint32_t reached_replicas;

    /* Placement is paused until this time, in milliseconds since the Unix epoch. */
    uint64_t paused_until_ms;

    /* The Raft term in which the latest recovery restarts groups, or 0, and the shards that it
     * re-creates empty, in ascending order. A summary omits the shards. */
    uint32_t recovery_term;
    uint32_t *recreated_shards;
    size_t recreated_count;

    /* Records are never deleted or reordered. Each node has at most one store that is in service
     * (active or decommissioning). */
    struct nk_store_record *stores;
    size_t store_count;

    /* An immutable array of settings.total_shards entries, or NULL if the registry was decoded with
     * NK_REGISTRY_SUMMARY. */
    struct nk_first_configuration *first_configurations;
};

void nk_cluster_registry_deinit(struct nk_cluster_registry *registry);

/* Raises a cluster version that needs a migration to nk_version_oldest, even if it is held. A
 * recovery calls it, because the earlier release cannot read the commands of that recovery. */
void nk_cluster_registry_make_writable(struct nk_cluster_registry *registry);

/* Makes a deep copy. The caller must release it with nk_cluster_registry_deinit. */
void nk_cluster_registry_copy(const struct nk_cluster_registry *registry,
                              struct nk_cluster_registry *out_copy);

/* Returns a negative number, 0 or a positive number if `a` is older than, equal to or newer than
 * `b`. */
int nk_registry_version_compare(struct nk_registry_version a, struct nk_registry_version b);

/* ---- Queries ---- */

/* Returns true if `state` is active or decommissioning, which means that the store is its node's
 * current store. */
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

bool nk_cluster_registry_is_banned(const struct nk_cluster_registry *registry, uint64_t store);

/* Returns the number of stores in the given state. */
size_t nk_cluster_registry_count(const struct nk_cluster_registry *registry,
                                 enum nk_store_state state);

/* Returns one planner node for each record, with only the ID, zone and state set. The caller must
 * free the array, which borrows the zones from the registry. */
struct planner_node *nk_cluster_registry_planner_nodes(const struct nk_cluster_registry *registry);

/* Returns the shard's target number of replicas. For a data shard, the number may exceed the number
 * of stores. For the system shard, it follows from the active stores and their zones. */
size_t nk_cluster_registry_replication_factor(const struct nk_cluster_registry *registry,
                                              uint32_t shard);

/* Returns the number of replicas that a shard should have, which is the smaller of its replication
 * factor and the number of stores in service. The system shard's ID is settings.total_shards. */
size_t nk_cluster_registry_expected_replicas(const struct nk_cluster_registry *registry,
                                             uint32_t shard);

/* Returns how many nodes must be added before the data shards can regain the number of replicas
 * that they had earlier. The result is 0 in a cluster that is smaller than its replication factor
 * but has never been larger. */
size_t nk_cluster_registry_missing_nodes(const struct nk_cluster_registry *registry);

/* Returns the number of stores in service that have no zone, or 0 if no store in service has a
 * zone. */
size_t nk_cluster_registry_missing_zones(const struct nk_cluster_registry *registry);

/* ---- State transitions ---- */

/* Changes the replication factor of the data shards. Lowering it accepts the lower redundancy. */
void nk_cluster_registry_set_replication_factor(struct nk_cluster_registry *registry,
                                                uint32_t factor);

/* Appends a record without changing any other. Returns NK_EXISTS if the store already has a record,
 * NK_BUSY if the registry has NK_STORES_MAX records, or NK_INVALID if the store ID is 0, the node
 * ID is malformed, or the node would have two stores in service. */
enum nk_err nk_cluster_registry_add(struct nk_cluster_registry *registry, uint64_t store,
                                    const char *node_id, enum nk_store_state state);

/* Makes `store` the node's active store, and marks the node's previous store as replaced. `store`
 * may be new, or it may have been replaced earlier, for example if the node's original disk has
 * been reattached. If the node is being decommissioned, the decommission continues.
 *
 * Returns NK_EXISTS if the store is already in service, NK_CONFLICT if it was removed or belongs to
 * another node, or any error from nk_cluster_registry_add. On error, the registry is unchanged. */
enum nk_err nk_cluster_registry_join(struct nk_cluster_registry *registry, uint64_t store,
                                     const char *node_id);

/* Records the zone of a store that is in service. Returns whether the registry changed. */
bool nk_cluster_registry_set_zone(struct nk_cluster_registry *registry, uint64_t store,
                                  const char *zone);

/* Writes the placeholder node ID that is used for a store whose node is unknown. The placeholder is
 * replaced with the real node ID when the store joins. */
void nk_store_placeholder_name(uint64_t store, char out_name[NK_NODE_ID_BYTES_MAX + 1]);

/* Marks every store of a node as removed. Returns the number of records that changed. */
size_t nk_cluster_registry_remove_node(struct nk_cluster_registry *registry, const char *node_id);

/* Marks every store in the given state as removed. The caller must ensure that none of these stores
 * is still a member of a Raft group. Returns the number of records that changed. */
size_t nk_cluster_registry_retire(struct nk_cluster_registry *registry, enum nk_store_state state);

/* Removes and bans a store. If the store has no record, one is added for the node `node_id`, which
 * can fail like nk_cluster_registry_add. */
enum nk_err nk_cluster_registry_ban(struct nk_cluster_registry *registry, uint64_t store,
                                    const char *node_id);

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
enum nk_err nk_cluster_registry_decode(struct nk_bytes bytes, enum nk_registry_extent extent,
                                       struct nk_cluster_registry *out_registry);

/* Returns whether `node_id` consists of 1 to 64 characters from [A-Za-z0-9._-]. */
bool nk_cluster_node_id_valid(const char *node_id);

/* Returns whether `zone` is empty or has the syntax of a node ID. */
bool nk_cluster_zone_valid(const char *zone);
