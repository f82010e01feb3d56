#pragma once

/* The services that all modules of a shardhost share. A module keeps its own state in a struct that
 * is private to its source file, and the host holds only a pointer to it. Everything here belongs
 * to the event loop thread. */

#include "common/base/attempts.h"
#include "common/base/prng.h"
#include "common/view/gossip_client.h"
#include "services/shardhost/store/group_commit.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/store/meta_value.h"
#include "services/shardhost/store/replica_ids.h"
#include "services/shardhost/transport/peers.h"
#include "services/shardhost/transport/pending.h"

struct host;
struct kv_change;
struct kv_lease_report;

/* Notifications from lower layers to the modules above them. The `hooks` table in shardhost.c
 * names the function behind each hook. */
struct host_hooks {
    /* A replica has gained or lost the leadership, or its term has changed. */
    void (*leadership_changed)(struct replica *replica, bool new_term);

    /* A leader has resigned in favor of a successor. Called with the store of each follower,
     * starting with the successor. The leader's status has not been updated yet, and Raft must not
     * be stepped. */
    void (*leadership_transferred)(struct replica *replica, uint64_t store);

    /* The groups must be checked for repairs or leadership transfers, because a replica is corrupt
     * or a host's penalty has changed. */
    void (*repair_needed)(struct host *host);

    /* A replica was quarantined or removed. */
    void (*stopped_serving)(struct replica *replica);

    /* A replica is about to be closed and freed. */
    void (*replica_closing)(struct replica *replica);

    /* A replica has applied the entry at `index`, and no later entry. Raft must not be stepped. */
    void (*entry_applied)(struct replica *replica, uint64_t index);

    /* A replica has applied a batch of entries, and has reported them to Raft. */
    void (*entries_applied)(struct replica *replica);

    /* A replica has computed its data hash. */
    void (*data_hashed)(struct replica *replica);

    /* A change of a data shard was recorded in the change history. */
    void (*change_recorded)(struct replica *replica, const struct kv_change *change);

    /* A replica has applied a command of a keyspace (struct kv_observer). */
    void (*keyspace_changed)(void *replica, const struct kv_lease_report *report);

    /* The cluster registry lists a new active store. */
    void (*store_activated)(struct host *host);

    /* The host has adopted a newer cluster registry. */
    void (*registry_changed)(struct host *host);
};

/* Totals over all replicas. Only the functions in replica.h modify these fields. */
struct host_totals {
    /* The number of data shards that this host leads. */
    size_t leader_count;
    size_t quarantined_count;

    /* The size of the entries that are proposed but not applied. */
    size_t entry_bytes;

    /* The size of the applied entries that are retained in memory for other replicas. */
    size_t retained_bytes;
};

/* The replicas that the groups led by this host lack. Only copy_space.c modifies these fields. */
struct host_missing {
    uint64_t largest_bytes;
    uint64_t total_bytes;
};

struct host {
    const struct nk_service_context *context;
    const struct nk_env *env;
    const struct nk_config *config;
    const struct host_hooks *hooks;
    struct metrics metrics;
    struct nk_prng prng;

    /* The monotonic time at which the current tick started. */
    uint64_t tick_us;

    /* The worker jobs in progress, not counting the group commit. */
    struct job_counter jobs;

    /* The monotonic time at which a slice of a flush or compaction last succeeded, or 0. */
    uint64_t slice_succeeded_us;

    /* Whether a graceful shutdown has started. Only shutdown_start sets it. */
    bool stopping;

    /* Whether a stopping host has released its leaderships and finished redirecting requests. It
     * then rejects new entries, so that its log becomes idle. Only shutdown_tick sets it. */
    bool withdrawn;

    /* The result of nk_version_oldest, cached because that function parses a string. */
    uint32_t oldest_version;

    /* Whether this host has received a request to release the hold of the cluster version. */
    bool release_requested;

    /* The storage services. Each one is modified only through the functions of its own header.
     * `identity_value` writes the identity once the store belongs to a cluster. */
    struct identity identity;
    struct meta_value identity_value;
    struct replica_ids replica_ids;
    struct disk disk;
    struct lsm_engine *engine;
    struct raftlog *log;
    struct group_commit *group_commit;

    /* The services that communicate with gossip, other shardhosts and gateways. */
    struct nk_gossip_client *gossip_client;
    struct peers *peers;
    struct replies *replies;
    struct relay *relay;
    struct pending_table pending;
    struct nk_attempts attempts;

    /* The latest rounds of replica_confirm_leadership, as a ring. `heartbeat` is the number of the
     * last heartbeat before the round began. A request whose round was replaced starts again. */
    struct quorum_round {
        uint64_t id;
        uint64_t heartbeat;
    } quorum_rounds[64];
    size_t quorum_round_count;

    /* `total_shards` is the number of data shards. `shard_count` also includes the system shard,
     * which has the highest ID. */
    uint32_t total_shards;
    uint32_t shard_count;

    /* `by_shard` is indexed by shard, and contains NULL if this host has no replica of the shard.
     * `replicas` lists the replicas in the order in which they were opened. Only replica_new and
     * replica_free modify these fields. */
    struct replica **by_shard;
    struct nk_list replicas;
    size_t replica_count;

    struct host_totals totals;

    /* The monotonic time until which a replica may have compacted history that has not been
     * collected. */
    uint64_t uncollected_until_us;
    struct host_missing missing;

    /* The recent changes of the data shards. Only replica.c records changes. */
    struct change_history *change_history;

    /* Scratch memory for, in order: a decoded request, the state machines, an encoded command or
     * error message, a value, and the keys of a prefetch. The contents of each buffer are valid
     * until its next use. */
    struct nk_arena decode;
    struct nk_arena commands;
    struct nk_buf scratch;
    struct nk_buf value;
    struct nk_buf prefetch_keys;

    /* The private state of the modules. */
    struct apply *apply;
    struct bootstrap *bootstrap;
    struct clock_anchors *clock_anchors;
    struct clock_offsets *clock_offsets;
    struct commit_records *commit_records;
    struct data_hashes *data_hashes;
    struct destroy *destroy;
    struct fencing *fencing;
    struct group_change *group_change;
    struct group_review *group_review;
    struct housekeeping *housekeeping;

    /* Set if this host has gained or lost a leader since housekeeping updated the size gauges. */
    bool leader_gauges_outdated;
    struct initial_replicas *initial_replicas;
    struct joins *joins;
    struct keyspace_api *keyspace_api;
    struct inline_values *inline_values;
    struct keyspace_review *keyspace_review;
    struct keyspace_usage *keyspace_usage;
    struct known_faults *known_faults;
    struct evacuation *evacuation;
    struct leader_balance *leader_balance;
    struct leader_events *leader_events;
    struct lease_tables *lease_tables;
    struct load *load;
    struct log_truncation *log_truncation;
    struct log_sender *log_sender;
    struct lost_data *lost_data;
    struct membership *membership;
    struct missed_writes *missed_writes;
    struct peer_addresses *peer_addresses;
    struct readiness *readiness;
    struct rebuild *rebuild;
    struct registry_leader *registry_leader;
    struct release_checks *release_checks;
    struct replica_id_writer *replica_id_writer;
    struct replica_moves *replica_moves;
    struct replica_repair *replica_repair;
    struct scan_snapshots *scan_snapshots;
    struct scans *scans;
    struct scheduler *scheduler;
    struct scrub *scrub;
    struct set_aside *set_aside;
    struct shutdown *shutdown;
    struct planned_stops *planned_stops;
    struct stalled_copies *stalled_copies;
    struct snapshot_installer *snapshot_installer;
    struct snapshot_source *snapshot_source;
    struct store_reset *store_reset;
    struct tenant_margin *tenant_margin;
    struct tenant_sizes *tenant_sizes;
    struct expiration *expiration;
    struct verification *verification;
    struct watch_poll *watch_poll;
    struct work_queues *work_queues;
    struct write *write;
};

#define HOST_STOPPING_TEXT "the shardhost is stopping"

static inline uint64_t host_now_us(const struct host *host)
{
    return nk_mono_us(&host->env->clock);
}

/* Returns the memory that memory.pending_bytes limits: pending requests, unapplied entries, and
 * the copies of entries that are staged for the log. */
static inline size_t host_bytes(const struct host *host)
{
    size_t logged = host->group_commit != NULL ? group_commit_bytes(host->group_commit) : 0;
    return host->pending.bytes + host->totals.entry_bytes + logged;
}
