#pragma once

/* The table of registered processes with their incarnations and leases. It performs no I/O. The
 * caller supplies the time and receives changes through a callback.
 *
 * Each process registers with one gossip process, its owner, which tracks the lease and replicates
 * the state of the process to the other gossip processes.
 *
 * A process is identified by (node_id, role). If two processes claim the same identity, the higher
 * incarnation wins, because the incarnation increases at every start. A process whose lease expires
 * is marked failed and is dropped after GOSSIP_FORGET_AFTER_MS. However, if a failed shardhost
 * belongs to a cluster, the processes of its node are retained until the node is removed from the
 * cluster. */

#include "common/base/map.h"
#include "common/view/cluster.h"

#define GOSSIP_LEASE_MS        ((uint32_t)3000)

/* How long a failed process is retained after its lease has expired. */
#define GOSSIP_FORGET_AFTER_MS ((uint64_t)300000)

struct gossip_registration {
    struct nk_cluster_member member;

    /* The node ID of the gossip process with which this process is registered, or "" if it is
     * registered locally. */
    char owner[NK_NODE_ID_BYTES_MAX + 1];

    /* When the lease of a live process expires, or when a failed process is dropped. */
    uint64_t due_us;

    /* Set for a failed shardhost whose store has been removed from the cluster. */
    bool removed;

    /* Set if the process has registered, locally or with a peer, since this gossip process
     * started. */
    bool seen_since_start;

    /* Set if the shardhost has reported its shards since it registered. */
    bool reported;

    /* Set if the registration differs from its persisted copy. */
    bool unsaved;

    /* The sequence number of the last shard report received. */
    uint64_t reports;

    /* Set if a report was lost and no full report has arrived since. */
    bool report_lost;
};

struct gossip_process_table {
    /* Maps "node_id/role" to a struct gossip_registration. */
    struct nk_map registrations;
};

void gossip_process_table_init(struct gossip_process_table *table);
void gossip_process_table_deinit(struct gossip_process_table *table);

enum gossip_registered {
    /* The registration is identical to the existing one. */
    GOSSIP_REGISTERED_UNCHANGED,
    /* The process was not known before. */
    GOSSIP_REGISTERED_NEW,
    /* The incarnation is the same, but the addresses or the state have changed. */
    GOSSIP_REGISTERED_CHANGED,
    /* The process has a new incarnation. */
    GOSSIP_REGISTERED_RESTARTED,
    /* The process was marked failed and has returned with the same incarnation. */
    GOSSIP_REGISTERED_RECOVERED,
};

/* Adds or renews a registration and starts its lease. Returns NK_CONFLICT if a live process with a
 * higher incarnation or on another node has the same identity, or NK_BUSY if the table is
 * full. */
enum nk_err gossip_process_table_register(struct gossip_process_table *table,
                                          const struct nk_cluster_member *member, uint64_t now_us,
                                          enum gossip_registered *out_change);

/* Renews a lease. Returns NK_NOT_FOUND if the process must register first, or NK_CONFLICT if a
 * higher incarnation has replaced it. */
enum nk_err gossip_process_table_heartbeat(struct gossip_process_table *table, const char *node_id,
                                           const char *role, uint64_t incarnation, uint64_t now_us);

/* Imports the state of a process that is registered with `owner`. Returns NK_CONFLICT if the record
 * is stale because the process is alive locally or with another owner, or NK_BUSY if the table
 * is full. */
enum nk_err gossip_process_table_learn(struct gossip_process_table *table, const char *owner,
                                       const struct nk_cluster_member *member, uint64_t now_us,
                                       enum gossip_registered *out_change);

/* Gives a process one lease period to register elsewhere. Called when the remote gossip process
 * with which it was registered no longer lists it. */
void gossip_process_table_orphan(struct gossip_registration *registration, uint64_t now_us);

/* Restores a registration from a previous run. The process is considered alive for one lease
 * period. Returns NK_BUSY if the table is full. */
enum nk_err gossip_process_table_restore(struct gossip_process_table *table,
                                         const struct nk_cluster_member *member, uint64_t now_us);

/* Returns the registration, or NULL if the process is unknown. */
struct gossip_registration *gossip_process_table_find(struct gossip_process_table *table,
                                                      const char *node_id, const char *role);

/* Marks the failed nodes that shardhosts report as removed from the cluster, so that the next
 * gossip_process_table_expire drops them. */
void gossip_process_table_mark_removed(struct gossip_process_table *table, uint64_t now_us);

/* Removes and frees a registration. It may be called while iterating over the table. */
void gossip_process_table_remove(struct gossip_process_table *table,
                                 struct gossip_registration *registration);

/* Expires leases. Calls `changed` for each registration that has just failed and for each
 * registration that is about to be dropped and freed. */
void gossip_process_table_expire(struct gossip_process_table *table, uint64_t now_us,
                                 void (*changed)(void *ctx,
                                                 const struct gossip_registration *registration,
                                                 bool forgotten),
                                 void *ctx);

/* Extends all deadlines by `span_us` after this process was paused, because unprocessed heartbeats
 * may be queued in the socket. */
void gossip_process_table_extend(struct gossip_process_table *table, uint64_t span_us);

/* Extends the leases of the processes restored from a previous run to at least `until_us`.
 * Processes that have already failed are not affected. */
void gossip_process_table_extend_restored(struct gossip_process_table *table, uint64_t until_us);

/* Returns the earliest deadline, or UINT64_MAX if there is no deadline. */
uint64_t gossip_process_table_next_us(const struct gossip_process_table *table);

/* Returns whether any known shardhost has yet to register and report its shards. */
bool gossip_process_table_incomplete(const struct gossip_process_table *table);

/* Iterates over the registrations. `*position` must start at 0. Returns NULL at the end. */
struct gossip_registration *gossip_process_table_next(const struct gossip_process_table *table,
                                                      size_t *position);

/* Returns true if `member` is an exact copy of `known`, and need not be published again. */
bool gossip_member_unchanged(const struct nk_cluster_member *known,
                             const struct nk_cluster_member *member);

/* Returns the store that shares its data directory with the gossip process of `node_id`, or 0.
 * `cluster` must be a view that this gossip process has published. */
uint64_t gossip_local_store(const struct nk_cluster *cluster, const char *node_id);
