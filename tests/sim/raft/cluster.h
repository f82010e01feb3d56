#pragma once

/* One or two Raft groups with all that they need from a shardhost: liveness/, a shared disk that
 * syncs late, a state machine, checkpoints.  The cores are the real ones; the host does what raft.h
 * and liveness.h ask of it, as shortly as possible.  One seed drives everything.
 *
 * After every step the claims of truth.h are checked; the first violation is kept as text.
 *
 * The first replicas of group 0 have the ids of their stores, those of group 1 have 1000 more.
 * Faults of the network and of processes: network.h.  A store that crashes loses what its disk has
 * not synced, all but an arbitrary beginning. */

#include "tests/sim/raft/network.h"
#include "services/shardhost/raft/raft.h"

#define CLUSTER_GROUPS_MAX ((size_t)2)
#define CLUSTER_GROUP_IDS  ((raft_id)1000)

struct cluster_options {
    struct network_options network;
    size_t group_count;
    size_t voter_count;   /* on stores 1 .. voter_count; the others wait for a configuration */
    uint32_t meet_ms;     /* the stores run so long before the first replicas are opened */
    uint32_t disk_ms_min; /* a sync */
    uint32_t disk_ms_max;
    uint32_t apply_ms_max;      /* an entry */
    uint32_t pull_ms_max;       /* a checkpoint */
    uint32_t flush_per_million; /* after an apply: the state machine becomes durable */
    uint32_t late_per_million;  /* cluster_restart leaves a replica closed */
    uint32_t entries_per_append_max;
    size_t append_bytes_max;
    size_t unapplied_bytes_max;
    size_t retained_bytes_max;
    uint32_t older_max;   /* so many entries can be had from a leader's disk; 0: none */
    bool deletes_removed; /* a host deletes its replica when it learns that it is no member */
    bool trace_routine;   /* also messages that tell nothing new */
    bool trace_disks;     /* also what has become durable and what has been applied */
};

/* 10 ms network, 2 ms disk, the default settings; nothing is flushed. */
struct cluster_options cluster_options_calm(size_t store_count, uint64_t seed);

struct cluster;

struct cluster *cluster_open(const struct cluster_options *options);
void cluster_close(struct cluster **cluster);
struct network *cluster_network(const struct cluster *cluster);
size_t cluster_store_count(const struct cluster *cluster);
void cluster_advance(struct cluster *cluster, uint64_t span_ms);

/* Faults of network and disks end; cuts stay. */
void cluster_calm(struct cluster *cluster);

/* ---- Stores ---- */

void cluster_crash(struct cluster *cluster, uint64_t store);
void cluster_restart(struct cluster *cluster, uint64_t store);
void cluster_disks(struct cluster *cluster, uint32_t ms_min, uint32_t ms_max); /* from now on */
void cluster_disk_hold(struct cluster *cluster, uint64_t store, bool held); /* finishes no sync */

/* ---- Replicas: named by their ids; cluster_campaign and what follows needs an open one ---- */

raft_id cluster_replica(const struct cluster *cluster, size_t group, uint64_t store); /* 0: none */
bool cluster_is_open(const struct cluster *cluster, raft_id id);
bool cluster_is_lost(const struct cluster *cluster, raft_id id); /* cluster_lose_log */
uint64_t cluster_store(const struct cluster *cluster, raft_id id);
void cluster_open_replica(struct cluster *cluster, raft_id id);

/* Closes it within its process (G13); a leader resigns first. */
void cluster_close_replica(struct cluster *cluster, raft_id id);

void cluster_lose_log(struct cluster *cluster, raft_id id); /* and with it the replica */
void cluster_damage(struct cluster *cluster, raft_id id);   /* its state machine is lost */

void cluster_campaign(struct cluster *cluster, raft_id id);

/* Asks the leader whether the replica is still a member: it may know only those that have gone. */
void cluster_ask(struct cluster *cluster, raft_id id);
enum nk_err cluster_propose(struct cluster *cluster, raft_id id, struct nk_bytes payload);
enum nk_err cluster_read(struct cluster *cluster, raft_id id, uint64_t read_id);
enum nk_err cluster_transfer(struct cluster *cluster, raft_id id, raft_id successor);

/* The members in `after` of `wanted`. */
enum nk_err cluster_configure(struct cluster *cluster, raft_id id,
                              const struct raft_configuration *wanted);

void cluster_status(const struct cluster *cluster, raft_id id, struct raft_status *out_status);
const struct raft_configuration *cluster_configuration(const struct cluster *cluster, raft_id id);
void cluster_describe(const struct cluster *cluster, raft_id id, struct nk_text *out);

/* ---- Groups ---- */

/* The id under which the store takes part: that of its member, as the leader knows it, or a new
 * one.  The store creates that replica when a leader sends to it, after the last one is deleted. */
raft_id cluster_member_id(struct cluster *cluster, size_t group, uint64_t store);

/* A state machine waits for a checkpoint. */
bool cluster_has_damage(const struct cluster *cluster, size_t group);

/* Whether the group can bear to lose this log or state machine now: what was lost before has been
 * repaired, and enough voters are left. */
bool cluster_can_bear_loss(const struct cluster *cluster, raft_id id);

raft_id cluster_leader(const struct cluster *cluster, size_t group); /* of the highest term; 0 */
raft_index cluster_commit_max(const struct cluster *cluster, size_t group); /* ever known */

/* The leader holds its lease, and all members of its configuration have applied all of its log. */
bool cluster_converged(const struct cluster *cluster, size_t group);

/* Reads asked and not answered, on processes that still run. */
size_t cluster_reads_open(const struct cluster *cluster);

/* The first violated claim; NULL: none so far. */
const char *cluster_violation(const struct cluster *cluster);

/* Changes with everything that happened: the same seed must give the same number. */
uint64_t cluster_trace_hash(const struct cluster *cluster);
