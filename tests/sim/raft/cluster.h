#pragma once

/* Runs one or two Raft groups with the real raft and liveness libraries. A minimal host replaces
 * the shardhost and provides a shared disk with slow syncs, a state machine and snapshots. The
 * seed determines all behavior.
 *
 * The properties in invariants.h are checked after every step, and the first violation is recorded.
 *
 * The initial replicas of group 0 have the IDs of their stores, and those of group 1 add 1000.
 * network.h injects network and process faults. A store that crashes keeps only a random prefix of
 * its unsynced writes. */

#include "tests/sim/raft/network.h"
#include "services/shardhost/engine/raft/raft.h"

#define CLUSTER_GROUPS_MAX ((size_t)2)
#define CLUSTER_GROUP_IDS  ((raft_id)1000)

struct cluster_options {
    struct network_options network;
    size_t group_count;

    /* Stores 1 to voter_count are the initial voters. The other stores can be added later. */
    size_t voter_count;

    /* The time for which the stores exchange heartbeats before the first replicas are opened. */
    uint32_t store_warmup_ms;

    /* The range of the duration of a sync. */
    uint32_t disk_ms_min;
    uint32_t disk_ms_max;

    /* The maximum delay between two batches of applied entries. */
    uint32_t apply_ms_max;

    /* The maximum time to fetch a snapshot. */
    uint32_t snapshot_fetch_ms_max;

    /* The probability that the state machine is flushed after entries are applied. */
    uint32_t flush_per_million;

    /* The probability that cluster_restart leaves a replica closed. */
    uint32_t keep_closed_per_million;
    uint32_t entries_per_append_max;
    size_t append_bytes_max;
    size_t unapplied_bytes_max;
    size_t retained_bytes_max;

    /* The number of recent entries that a leader can read from its disk, or 0 to disable log
     * catch-up. */
    uint32_t catchup_entries_max;

    /* If set, a host deletes a replica when it learns that the replica was removed from its
     * group. */
    bool deletes_removed;

    /* If set, empty appends and their replies are traced. */
    bool trace_routine;

    /* If set, completed syncs and applied entries are traced. */
    bool trace_disks;
};

/* Returns fault-free options with a network delay of 10 ms and a sync time of 2 ms. State machines
 * are never flushed. */
struct cluster_options cluster_default_options(size_t store_count, uint64_t seed);

struct cluster;

struct cluster *cluster_open(const struct cluster_options *options);
void cluster_close(struct cluster **cluster);
struct network *cluster_network(const struct cluster *cluster);
size_t cluster_store_count(const struct cluster *cluster);
void cluster_advance(struct cluster *cluster, uint64_t duration_ms);

/* Stops the random network and disk faults. Partitions remain until network_heal is called. */
void cluster_stop_faults(struct cluster *cluster);

/* ---- Stores ---- */

void cluster_crash(struct cluster *cluster, uint64_t store);
void cluster_restart(struct cluster *cluster, uint64_t store);

/* Sets the range of the duration of future syncs. */
void cluster_set_sync_times(struct cluster *cluster, uint32_t ms_min, uint32_t ms_max);

/* Blocks or unblocks the store's disk. A blocked disk does not complete syncs. */
void cluster_block_disk(struct cluster *cluster, uint64_t store, bool blocked);

/* ---- Replicas ---- */

/* Returns the ID of the group's replica on the store, or 0 if there is no such replica. */
raft_id cluster_replica(const struct cluster *cluster, size_t group, uint64_t store);
bool cluster_is_open(const struct cluster *cluster, raft_id id);

/* Returns whether the replica's log has been lost or deleted. */
bool cluster_is_lost(const struct cluster *cluster, raft_id id);
uint64_t cluster_store(const struct cluster *cluster, raft_id id);
void cluster_open_replica(struct cluster *cluster, raft_id id);

/* Closes the replica while its process keeps running. A leader resigns first. */
void cluster_close_replica(struct cluster *cluster, raft_id id);

/* Deletes the replica's log, which destroys the replica. */
void cluster_lose_log(struct cluster *cluster, raft_id id);

/* Corrupts the replica's state machine. This function and the remaining ones in this section
 * require an open replica. */
void cluster_corrupt_replica(struct cluster *cluster, raft_id id);

void cluster_campaign(struct cluster *cluster, raft_id id);

/* Sends a pre-vote to the current leader on behalf of a leaderless replica. A removed replica may
 * know only former members, so it could not otherwise learn of its removal. */
void cluster_query_membership(struct cluster *cluster, raft_id id);
enum nk_err cluster_propose(struct cluster *cluster, raft_id id, struct nk_bytes payload);
enum nk_err cluster_read(struct cluster *cluster, raft_id id, uint64_t read_id);
enum nk_err cluster_transfer(struct cluster *cluster, raft_id id, raft_id successor);

/* Proposes a configuration change. Only the `after` role of each member of `wanted` is used. */
enum nk_err cluster_configure(struct cluster *cluster, raft_id id,
                              const struct raft_configuration *wanted);

void cluster_status(const struct cluster *cluster, raft_id id, struct raft_status *out_status);
const struct raft_configuration *cluster_configuration(const struct cluster *cluster, raft_id id);
void cluster_describe(const struct cluster *cluster, raft_id id, struct nk_text *out);

/* ---- Groups ---- */

/* Returns the ID of the store's member in the leader's configuration, or a new ID if the
 * configuration has no member on the store. The store creates the new replica when the first
 * message for that replica arrives, provided that the previous replica has been deleted. */
raft_id cluster_member_id(struct cluster *cluster, size_t group, uint64_t store);

/* Returns whether a corrupt state machine of the group is waiting for a snapshot. */
bool cluster_has_corruption(const struct cluster *cluster, size_t group);

/* Returns whether the group can tolerate the loss of this replica's log or state machine. That
 * requires at least three voters, and all earlier losses must have been repaired. */
bool cluster_tolerates_loss(const struct cluster *cluster, raft_id id);

/* Returns the leader with the highest term, or 0 if there is no leader. */
raft_id cluster_leader(const struct cluster *cluster, size_t group);

/* Returns the highest commit index that any replica has reached. */
raft_index cluster_commit_max(const struct cluster *cluster, size_t group);

/* Returns whether the leader holds its lease and every member has applied the leader's entire
 * log. */
bool cluster_converged(const struct cluster *cluster, size_t group);

/* Returns the number of pending reads on open replicas. */
size_t cluster_pending_reads(const struct cluster *cluster);

/* Returns the first invariant violation, or NULL. */
const char *cluster_violation(const struct cluster *cluster);

/* Returns a hash of all Raft messages sent so far. The same seed must produce the same hash. */
uint64_t cluster_trace_hash(const struct cluster *cluster);
