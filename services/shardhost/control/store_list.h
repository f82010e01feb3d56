#pragma once

/* Describes the stores of the cluster, as this host sees them, for the decisions in
 * common/placement/placement.h. All functions must be called on the event loop thread. */

#include "common/placement/placement.h"

struct host;
struct replica;

struct store_list {
    /* The active stores that this host can reach, including itself. */
    struct placement_load loads[NK_MEMBERS_MAX];
    size_t count;

    /* The stores of `loads` in the same order, followed by the other stores in service. */
    struct placement_store all[NK_STORES_MAX];
    size_t all_count;
};

/* Lists the stores with their current leader and replica counts. */
void store_list_init(struct store_list *stores, const struct host *host);

/* Returns the load of a store, or NULL if the store is not both active and reachable. */
struct placement_load *store_list_find_load(struct store_list *stores, uint64_t store);

/* Adds one to the replica count of a store and deducts `size_bytes` from its space, if the store is
 * active and reachable. */
void store_list_count_replica(struct store_list *stores, uint64_t store, uint64_t size_bytes);

/* Prevents the store from receiving a replica during the rest of this review. */
void store_list_exclude(struct store_list *stores, uint64_t store);

/* Returns whether the store has disk space for a new replica. A replica on a full disk would never
 * catch up, because leaders send it no entries. */
bool store_list_has_disk_space(const struct host *host, uint64_t store);

/* Returns whether another store would accept a new replica of this leader's shard, according to its
 * last heartbeat (copy_space.h). */
bool store_list_accepts_copy(const struct replica *leader, uint64_t store);

/* Returns whether the store is an active member of the cluster. */
bool store_list_is_active(const struct host *host, uint64_t store);
