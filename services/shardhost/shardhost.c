/* The shardhost role, which receives frames and drives all modules from its tick.
 *
 * A tick runs after each batch of received frames and completed jobs. It resumes waiting requests
 * and starts a group commit with everything that the batch has staged. */

#include "services/shardhost/shardhost.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/bus/bus.h"
#include "common/service/node_id_conflict.h"
#include "common/service/version.h"
#include "services/shardhost/replica/apply.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/catchup/log_sender.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/former_peers.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_review.h"
#include "services/shardhost/control/leader_balance.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/replica_repair.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/joins.h"
#include "services/shardhost/replica/keyspace_usage.h"
#include "services/shardhost/replica/known_faults.h"
#include "services/shardhost/replica/missed_writes.h"
#include "services/shardhost/replica/leader_events.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/lifecycle/startup.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/transport/relay.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/api/peer_messages.h"
#include "services/shardhost/api/dispatch.h"
#include "services/shardhost/catchup/snapshot_links.h"
#include "services/shardhost/maintenance/compaction.h"
#include "services/shardhost/maintenance/disk_space.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/api/watch_poll.h"
#include "services/shardhost/api/scan.h"
#include "services/shardhost/api/inline_values.h"
#include "services/shardhost/api/keyspace.h"
#include "services/shardhost/api/load.h"
#include "services/shardhost/api/operations.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/replica/change_history.h"
#include "services/shardhost/replica/commit_records.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/control/bootstrap/bootstrap.h"
#include "services/shardhost/control/bootstrap/initial_replicas.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/maintenance/scrub.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/maintenance/tenant_sizes.h"
#include "services/shardhost/maintenance/expiration.h"
#include "services/shardhost/maintenance/keyspace_review.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/housekeeping.h"
#include "services/shardhost/salvage/salvage.h"
#include "services/shardhost/shutdown.h"
#include "services/shardhost/repair/comparison.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/repair/rebuild.h"
#include "services/shardhost/repair/release_check.h"
#include "services/shardhost/replica/scan_snapshots.h"
#include "services/shardhost/replica/scheduler.h"
#include "services/shardhost/repair/set_aside.h"
#include "services/shardhost/replica/warming.h"

/* The delay before retrying an election that is currently not allowed. */
#define CAMPAIGN_RETRY_US   (100 * NK_US_PER_MS)

/* The longest time between ticks while a snapshot is in progress or a replica is being
 * destroyed. */
#define POLL_INTERVAL_US    (50 * NK_US_PER_MS)

/* Table and memtable sizes are capped so that at least this many fit on the disk, because flushes
 * and compactions need temporary space. */
#define TABLES_ON_DISK      64
#define MEMTABLES_ON_DISK   16

/* Open tables may use up to half of the file descriptors. The limit is lower if the remaining
 * descriptors would not cover the reservations below. */
#define TABLE_FILES_DIVISOR 2

/* The descriptors reserved for the bus, the metadata, the log and reads. */
#define FILES_PER_ROLE      40

/* The descriptors reserved for each flush or compaction. */
#define FILES_PER_JOB       4
#define TABLES_OPEN_MIN     8

struct shardhost {
    struct host host;

    /* The cluster generation that /health shows. */
    uint64_t published_generation;
};

static_assert((int)NK_CONFIG_COMPRESSION_NONE == (int)LSM_COMPRESSION_NONE &&
                  (int)NK_CONFIG_COMPRESSION_LZ4 == (int)LSM_COMPRESSION_LZ4 &&
                  (int)NK_CONFIG_COMPRESSION_ZSTD == (int)LSM_COMPRESSION_ZSTD,
              "the compression constants of the configuration and the engine must match");

static void handle_registry_change(struct host *host)
{
    peer_addresses_invalidate(host);
    group_review_wake_now(host);
}

static void handle_replica_closing(struct replica *replica)
{
    verification_forget(replica);
    lease_table_forget(replica);
    scan_snapshots_release(replica);
}

static void handle_applied_entries(struct replica *replica)
{
    expiration_schedule(replica);
    keyspace_review_schedule(replica);
    lease_table_schedule(replica);
    keyspace_api_observe(replica);
    verification_review(replica);
}

static void handle_recorded_change(struct replica *replica, const struct kv_change *change)
{
    if (change->type == KV_CHANGE_RESET) {
        scan_snapshots_release(replica);
    }
    watch_poll_observe(replica, change);
}

static const struct host_hooks hooks = {
    .leadership_changed = group_review_leadership_changed,
    .leadership_transferred = lease_table_hand_over,
    .repair_needed = group_review_wake,
    .stopped_serving = compaction_clear_disk_full,
    .replica_closing = handle_replica_closing,
    .entry_applied = comparison_sample_applied,
    .entries_applied = handle_applied_entries,
    .data_hashed = verification_review,
    .change_recorded = handle_recorded_change,
    .keyspace_changed = lease_table_observe,
    .store_activated = replica_repair_await_store,
    .registry_changed = handle_registry_change,
};

static bool notify_durable_replicas(struct host *host);
static bool has_failed(const struct shardhost *shardhost);
static void open_engine(struct host *host);
static void shardhost_deinit(void **ctx);

/* ---- The tick ---- */

/* Ticks every replica of a fenced store, so that each replica reports that it is no longer the
 * leader. A sole voter remains the Raft leader without contact with any peer, so no other event
 * would trigger that report. */
static void withdraw_leaders(struct host *host)
{
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        replica_tick(replica);
    }
}

static uint64_t run_timers(struct host *host)
{
    struct replica *replica;
    while ((replica = work_queues_pop_due_timer(host, host->tick_us)) != NULL) {
        if (replica_may_tick(replica)) {
            replica_tick(replica);
        } else {
            work_queues_set_timer(replica, host->tick_us + CAMPAIGN_RETRY_US);
        }
    }
    return UINT64_MAX;
}

static uint64_t run_snapshots(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SNAPSHOT) {
        snapshot_source_run(replica);
        snapshot_installer_run(replica);
        if (!replica->last_step.snapshot_wanted && replica->last_step.offered_snapshot == NULL &&
            replica->source.checkpoint == NULL && !snapshot_installer_is_busy(replica)) {
            work_queue_remove(replica, WORK_SNAPSHOT);
        }
    }
    snapshot_installer_flush(host);
    return UINT64_MAX;
}

/* Returns whether any waiting request was served. */
static bool resume_requests(struct host *host)
{
    bool resumed = write_resume(host, operation_serve);
    return dispatch_resume_tenants(host) || resumed;
}

/* Processes the results of the last group commit, and starts the next one with the records that are
 * staged as a result. Returns the time at which it must be called again. */
static uint64_t advance_replicas(struct host *host)
{
    uint64_t next_us;
    (void)notify_durable_replicas(host);
    do {
        apply_run(host);
        next_us = registry_leader_tick(host);
        dispatch_resume(host);
        scan_resume(host);
        (void)resume_requests(host);
        commit_records_tick(host);
        group_commit_begin(host->group_commit);

        /* Starting a group commit frees capacity for deferred writes. */
    } while (notify_durable_replicas(host) || resume_requests(host));
    return next_us;
}

/* Notifies the replicas whose records have become durable. The notification reaches
 * replica_persisted through the replica ID writer, which delays it for a new replica. Returns
 * whether any replica was notified. */
static bool notify_durable_replicas(struct host *host)
{
    bool notified = false;
    size_t count;
    do {
        uint32_t shards[NK_WARM_GROUP_MAX];
        uint64_t persist_ids[NK_WARM_GROUP_MAX];
        count = 0;
        while (count < NK_WARM_GROUP_MAX &&
               group_commit_take_durable(host->group_commit, &shards[count], &persist_ids[count])) {
            count++;
        }
        warming_load_shards(host, shards, count, WARM_RAFT_ONLY);
        for (size_t i = 0; i < count; i++) {
            notified |=
                replica_id_writer_forward_persisted(host->by_shard[shards[i]], persist_ids[i]);
        }
    } while (count == NK_WARM_GROUP_MAX);
    replica_id_writer_run(host);
    return notified;
}

static uint64_t update_health(struct host *host)
{
    struct shardhost *shardhost = NK_CONTAINER_OF(host, struct shardhost, host);
    struct nk_health *health = host->context->health;
    nk_health_heartbeat(health);
    const char *unready_reason = readiness_failed_check(host);
    nk_health_set_ready(health, unready_reason[0] == '\0', unready_reason);
    if (has_failed(shardhost)) {
        nk_health_set(health, NK_UNHEALTHY, "failed");
    } else if (fencing_is_fenced(host)) {
        nk_health_set(health, NK_DEGRADED, "store-fenced");
    } else if (host->totals.quarantined_count > 0) {
        /* Quarantine takes precedence over disk conditions, because it does not clear by itself. */
        nk_health_set(health, NK_DEGRADED, "shard-quarantined");
    } else if (disk_stalled(&host->disk)) {
        nk_health_set(health, NK_DEGRADED, "disk-stalled");
    } else if (host->disk.full) {
        nk_health_set(health, NK_DEGRADED, "disk-full");
    } else if (verification_diverged_count(host) > 0) {
        nk_health_set(health, NK_DEGRADED, "replicas-diverged");
    } else {
        nk_health_set(health, NK_HEALTHY, "");
    }
    uint64_t generation = nk_gossip_client_generation(host->gossip_client);
    if (generation != shardhost->published_generation) {
        shardhost->published_generation = generation;
        nk_cluster_publish_nodes(nk_gossip_client_cluster(host->gossip_client), health);
    }
    return UINT64_MAX;
}

static bool has_failed(const struct shardhost *shardhost)
{
    const char *reason;
    return shutdown_fault(&shardhost->host) != NK_OK ||
           bootstrap_fault(&shardhost->host, &reason) != NK_OK ||
           replica_id_writer_fault(&shardhost->host) != NK_OK ||
           group_commit_fault(shardhost->host.group_commit) != NK_OK;
}

static uint64_t check_fencing(struct host *host)
{
    if (fencing_tick(host)) {
        withdraw_leaders(host);
    }
    return UINT64_MAX;
}

static uint64_t check_disk(struct host *host)
{
    disk_check_calls(&host->disk, host->tick_us);
    copy_space_release_finished(host);
    return disk_next_check_us(&host->disk, host->tick_us);
}

static uint64_t flush_replies(struct host *host)
{
    if (replies_heartbeat_is_due(host->replies, host->tick_us)) {
        replies_set_peers_on_time(host->replies, peers_are_on_time(host->peers));
    }
    return replies_flush(host->replies, host->tick_us, peers_next_tick_us(host->peers));
}

static uint64_t report_to_gossip(struct host *host)
{
    return nk_gossip_client_tick(host->gossip_client);
}

static uint64_t snapshots_next_us(const struct host *host)
{
    return work_queue_is_empty(host, WORK_SNAPSHOT) ? UINT64_MAX
                                                    : host_now_us(host) + POLL_INTERVAL_US;
}

static uint64_t destroy_next_us(const struct host *host)
{
    return destroy_in_progress(host) ? host_now_us(host) + POLL_INTERVAL_US : UINT64_MAX;
}

/* No compaction starts during a shutdown. */
static uint64_t compaction_next_us(const struct host *host)
{
    return host->stopping || compaction_is_suspended(host) ? UINT64_MAX
                                                           : lsm_engine_next_us(host->engine);
}

/* ---- The module table ---- */

/* Every callback is optional. Deadlines are monotonic times in microseconds, and UINT64_MAX means
 * that there is no deadline. */
struct module {
    /* Allocates the state of the module. It runs before the data directory is read, and cannot
     * fail. Startup steps that read the disk are in shardhost_init, because they depend on each
     * other. */
    void (*open)(struct host *host);

    /* Does the work that is due, and returns the deadline for the next tick. */
    uint64_t (*tick)(struct host *host);

    /* Returns the module's next deadline. It is called after all modules have been ticked, so it
     * must be used for deadlines that another module's tick can change. */
    uint64_t (*deadline)(const struct host *host);

    /* Releases the state. No job is running, and the shared services are still open. */
    void (*close)(struct host *host);
};

/* The modules are opened, ticked and closed in this order. */
static const struct module modules[] = {
    /* Update the state of this host before heartbeats report it and Raft timers fire. */
    {.tick = check_fencing},
    {.tick = check_disk},
    {.tick = disk_space_tick},
    {.open = tenant_sizes_open, .close = tenant_sizes_close},
    {.open = tenant_margin_open, .tick = tenant_margin_tick, .close = tenant_margin_close},
    {.open = evacuation_open, .tick = evacuation_tick, .close = evacuation_close},
    {.tick = peer_messages_tick, .deadline = peer_messages_next_tick_us},
    {.tick = run_timers, .deadline = work_queues_next_timer_us, .close = lifecycle_close},
    {.open = housekeeping_open, .tick = housekeeping_tick, .close = housekeeping_close},

    /* Join the cluster, and create and repair replicas. */
    {.open = bootstrap_open, .tick = bootstrap_tick, .close = bootstrap_close},
    {.open = joins_open, .tick = joins_tick, .close = joins_close},
    {.open = initial_replicas_open, .tick = initial_replicas_tick, .close = initial_replicas_close},
    {.open = planned_stops_open, .close = planned_stops_close},
    {.open = stalled_copies_open, .close = stalled_copies_close},
    {.open = group_change_open, .close = group_change_close},
    {.open = replica_move_open, .close = replica_move_close},
    {.open = replica_repair_open, .close = replica_repair_close},
    {.open = leader_balance_open, .close = leader_balance_close},
    {.open = group_review_open,
     .tick = group_review_tick,
     .deadline = group_review_next_us,
     .close = group_review_close},
    {.open = snapshot_source_open, .close = snapshot_source_close},
    {.open = snapshot_installer_open, .close = snapshot_installer_close},
    {.tick = run_snapshots, .deadline = snapshots_next_us},

    /* These modules can propose a command, so they precede the group commit. */
    {.open = lease_tables_open,
     .tick = lease_tables_tick,
     .deadline = lease_tables_next_us,
     .close = lease_tables_close},
    {.open = verification_open, .tick = verification_tick, .close = verification_close},
    {.open = rebuild_open, .tick = rebuild_tick, .close = rebuild_close},
    {.open = set_aside_open, .tick = set_aside_tick, .close = set_aside_close},

    /* Commit, apply and propose. `advance_replicas` runs these modules in a loop, because each can
     * create work for the others. */
    {.open = replica_id_writer_open, .close = replica_id_writer_close},
    {.open = apply_open, .deadline = apply_next_us, .close = apply_close},
    {.open = commit_records_open,
     .deadline = commit_records_next_us,
     .close = commit_records_close},
    {.open = registry_leader_open, .close = registry_leader_close},
    {.open = scan_open, .deadline = scan_next_us, .close = scan_close},
    {.open = scheduler_open, .tick = scheduler_tick, .deadline = dispatch_next_us},
    {.open = write_open, .deadline = write_next_us, .close = write_close},
    {.open = keyspace_api_open,
     .tick = keyspace_api_tick,
     .deadline = keyspace_api_next_us,
     .close = keyspace_api_close},
    {.open = inline_values_open,
     .tick = inline_values_tick,
     .deadline = inline_values_next_us,
     .close = inline_values_close},
    {.tick = advance_replicas},

    /* Start background work. */
    {.tick = membership_tick, .close = membership_close},
    {.open = destroy_open,
     .tick = destroy_tick,
     .deadline = destroy_next_us,
     .close = destroy_close},
    {.open = log_truncation_open, .tick = log_truncation_tick, .close = log_truncation_close},
    {.open = log_sender_open,
     .tick = log_sender_run,
     .deadline = log_sender_next_us,
     .close = log_sender_close},
    {.open = scan_snapshots_open, .tick = scan_snapshots_tick, .close = scan_snapshots_close},
    {.tick = compaction_begin, .deadline = compaction_next_us},
    {.open = data_hash_open, .tick = data_hash_tick, .close = data_hash_close},
    {.open = scrub_open, .tick = scrub_tick, .close = scrub_close},
    {.open = expiration_open, .tick = expiration_tick, .close = expiration_close},
    {.open = keyspace_review_open, .tick = keyspace_review_tick, .close = keyspace_review_close},

    /* Send the messages that this tick has produced, and publish the state. */
    {.tick = peer_messages_flush},
    {.open = shutdown_open,
     .tick = shutdown_tick,
     .deadline = shutdown_next_us,
     .close = shutdown_close},
    {.open = watch_poll_open, .tick = watch_poll_tick, .close = watch_poll_close},
    {.open = load_open, .close = load_close},
    {.open = keyspace_usage_open, .tick = keyspace_usage_tick, .close = keyspace_usage_close},
    {.tick = flush_replies},
    {.open = readiness_open, .tick = update_health, .close = readiness_close},
    {.tick = report_to_gossip},

    /* These modules run only when other modules call them. */
    {.open = peer_addresses_open, .close = peer_addresses_close},
    {.open = known_faults_open, .close = known_faults_close},
    {.open = missed_writes_open, .close = missed_writes_close},
    {.open = store_reset_open, .close = store_reset_close},
    {.open = lost_data_open, .close = lost_data_close},
    {.open = release_check_open, .close = release_check_close},
    {.close = clock_anchors_close},
    {.close = clock_offsets_close},
    {.open = work_queues_open, .close = work_queues_close},

    /* The tenants must outlive the waiting requests, which refer to them. */
    {.close = scheduler_close},
};

static void open_modules(struct host *host)
{
    for (size_t i = 0; i < NK_COUNT_OF(modules); i++) {
        if (modules[i].open != NULL) {
            modules[i].open(host);
        }
    }
}

static void close_modules(struct host *host)
{
    for (size_t i = 0; i < NK_COUNT_OF(modules); i++) {
        if (modules[i].close != NULL) {
            modules[i].close(host);
        }
    }
}

static uint64_t shardhost_tick(void *ctx)
{
    struct host *host = &((struct shardhost *)ctx)->host;
    uint64_t next_us = UINT64_MAX;
    host->tick_us = host_now_us(host);
    for (size_t i = 0; i < NK_COUNT_OF(modules); i++) {
        if (modules[i].tick != NULL) {
            next_us = nk_min_u64(next_us, modules[i].tick(host));
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(modules); i++) {
        if (modules[i].deadline != NULL) {
            next_us = nk_min_u64(next_us, modules[i].deadline(host));
        }
    }
    return next_us;
}

/* ---- Role callbacks ---- */

static void shardhost_stop(void *ctx)
{
    shutdown_start(&((struct shardhost *)ctx)->host);
}

static bool shardhost_stopped(void *ctx)
{
    return shutdown_is_complete(&((struct shardhost *)ctx)->host);
}

static void shardhost_receive(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct shardhost *shardhost = ctx;
    dispatch_frame(&shardhost->host, from, frame);
}

/* Checks that this program may run at the cluster version. The check is repeated after every tick,
 * because a node can be downgraded before it has received the registry that raised the version, and
 * because a node may start without a registry. */
static enum nk_err check_cluster_version(const struct host *host, struct nk_text *reason)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    return registry != NULL ? cluster_version_check(registry->cluster_version, reason) : NK_OK;
}

static enum nk_err shardhost_fault(void *ctx, struct nk_text *reason)
{
    const struct shardhost *shardhost = ctx;
    const struct host *host = &shardhost->host;
    if (group_commit_fault(host->group_commit) != NK_OK) {
        const struct raftlog_fault *fault = raftlog_last_fault(host->log);
        nk_text_printf(reason, "failed to write the Raft log: %s (%s, offset %llu)",
                       nk_err_name(fault->err), fault->file, (unsigned long long)fault->offset);
        return group_commit_fault(host->group_commit);
    }
    if (replica_id_writer_fault(host) != NK_OK) {
        nk_text_printf(reason, "failed to write the ID of a new replica (meta/shardhost): %s",
                       nk_err_name(replica_id_writer_fault(host)));
        return replica_id_writer_fault(host);
    }
    if (shutdown_fault(host) != NK_OK) {
        shutdown_explain_fault(host, reason);
        return shutdown_fault(host);
    }
    if (fencing_fault(host, reason) != NK_OK || former_peers_fault(host, reason) != NK_OK) {
        return NK_CONFLICT;
    }
    enum nk_err err = check_cluster_version(host, reason);
    if (err == NK_OK) {
        err = nk_gossip_client_check_version(host->gossip_client, reason);
    }
    if (err != NK_OK) {
        return err;
    }
    if (housekeeping_store_is_removed(host)) {
        nk_text_add(reason, "this node was removed from the cluster; to rejoin as a new node, "
                            "start it with an empty data directory");
        return NK_INVALID;
    }
    const char *bootstrap_reason;
    err = bootstrap_fault(host, &bootstrap_reason);
    if (err != NK_OK) {
        nk_text_add(reason, bootstrap_reason);
        return err;
    }
    if (nk_gossip_client_fault(host->gossip_client) != NK_OK) {
        nk_text_add(reason, "another live shardhost has this node_id");
        if (nk_list_empty(&host->replicas)) {
            nk_node_id_conflict_record(host->context);
        }
    }
    return nk_gossip_client_fault(host->gossip_client);
}

/* Closes a role whose log or identity is missing or corrupt, and resets the store if other nodes
 * have copies. Returns the error with which the process must exit. */
static enum nk_err close_corrupt_store(void **role, const struct nk_service_context *context,
                                       enum nk_err err, struct nk_text *reason)
{
    struct host *host = &((struct shardhost *)*role)->host;
    peer_addresses_load(host);
    bool has_copies = store_reset_has_copies(host);
    const struct identity identity = host->identity;
    shardhost_deinit(role);
    if (has_copies && salvage_reset_store(context, &identity, reason)) {
        return NK_CORRUPT;
    }
    nk_text_add(reason, "; " NK_SALVAGE_ADVICE);
    return err == NK_NOT_FOUND ? NK_INVALID : NK_CORRUPT;
}

static enum nk_err shardhost_init(const struct nk_service_context *outer_context, void **out_role,
                                  struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(outer_context, shardhost_role_ops.name, &bus, reason);
    if (err != NK_OK) {
        *out_role = NULL;
        return err;
    }
    const struct nk_service_context *context = nk_bus_context(bus);
    struct shardhost *shardhost = nk_alloc_zero(1, sizeof *shardhost);
    struct host *host = &shardhost->host;
    host->context = context;
    host->hooks = &hooks;
    host->env = context->env;
    host->config = context->config;
    host->total_shards = context->config->cluster.total_shards;
    host->oldest_version = nk_version_oldest();
    host->shard_count = host->total_shards + 1;
    host->by_shard = nk_alloc_zero(host->shard_count, sizeof *host->by_shard);
    nk_prng_init(&host->prng, context->env->random_seed);
    nk_list_init(&host->replicas);
    host->change_history =
        change_history_new(host->total_shards, context->config->watch.history_bytes);
    kv_arena_init(&host->commands);
    nk_arena_init(&host->decode, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    pending_open(&host->pending);
    leader_events_open(host->env, host->shard_count, &host->leader_events);
    meta_value_init(&host->identity_value, host->env, IDENTITY_KEY, &host->jobs);
    open_modules(host);

    uint32_t previous_support_ms = 0;
    err = startup_load_identity(host, &previous_support_ms, reason);
    membership_open(host);
    if (err == NK_OK) {
        err = check_cluster_version(host, reason);
    }
    if (err == NK_OK) {
        err = nk_node_id_conflict_check(context, reason);
    }
    if (err == NK_OK) {
        err = former_peers_check(host, reason);
    }
    if (err == NK_OK) {
        err = replica_ids_open(context, &host->replica_ids, reason);
    }
    if (err == NK_OK) {
        disk_open(&host->disk, context, &host->metrics, &host->jobs);
        open_engine(host);
        metrics_open(&host->metrics, context->metrics, lsm_engine_stats(host->engine));
        replies_open(context, &host->metrics, &host->replies);
        const struct nk_cluster_member self = shardhost_member(context, &host->identity);
        nk_gossip_client_open(context, &self, &host->gossip_client);
        relay_open(context, host->gossip_client, &host->relay);
        cluster_version_announce(host, membership_registry(host));
        peers_open(context, &host->identity, previous_support_ms, &host->peers);
        peer_addresses_load(host);
        peer_addresses_connect(host);
        clock_anchors_open(host);
        clock_offsets_open(host);
        err = startup_open_replicas(host, reason);
    }
    if (err == NK_OK) {
        err = fencing_open(host, reason);
    }
    if (err == NK_OK) {
        peers_set_lineage(host->peers, fencing_lineage(host));
        err = bootstrap_open_system_shard(host, reason);
    }
    *out_role = shardhost;
    if (err == NK_NOT_FOUND || err == NK_CORRUPT) {
        return close_corrupt_store(out_role, outer_context, err, reason);
    }
    if (err == NK_OK) {
        char store[17];
        (void)snprintf(store, sizeof store, "%016" PRIx64, host->identity.store);
        nk_log_info(&host->env->log, "shardhost", "opened store", NK_LOG_TEXT("store", store));
        store_reset_load(host);
        if (raftlog_skipped_batch(host->log) != NULL) {
            /* The corrupt segment is deleted once its entries have been flushed. */
            log_truncation_request_flush(host);
        }
        scrub_load(host);
        lost_data_load(host);
        missed_writes_load(host);
        set_aside_load(host);
        disk_space_update(host);
        disk_measure_space(&host->disk);
    } else {
        shardhost_deinit(out_role);
    }
    return err;
}

/* Returns the limit on open tables, which leaves enough descriptors for everything else. A result
 * of 0 selects the engine's default. */
static size_t tables_open_max(const struct nk_env *env)
{
    uint64_t files = env->open_files_max;
    uint64_t reserved = FILES_PER_ROLE + (uint64_t)FILES_PER_JOB * env->worker.background_threads;
    uint64_t available = files > reserved ? files - reserved : 0;
    size_t limit = (size_t)nk_min_u64(files / TABLE_FILES_DIVISOR, available);
    return files > 0 ? nk_max_size(limit, TABLES_OPEN_MIN) : 0;
}

/* Returns `wanted`, reduced if necessary so that `count` files of that size fit on the disk. */
static uint64_t cap_to_disk_size(const struct host *host, uint64_t wanted, uint64_t count)
{
    uint64_t free_bytes;
    uint64_t total_bytes;
    if (nk_fs_space(&host->env->fs, &free_bytes, &total_bytes) != NK_OK) {
        return wanted;
    }
    return nk_min_u64(wanted, nk_max_u64(total_bytes / count, NK_MIB));
}

static void open_engine(struct host *host)
{
    const struct nk_config *config = host->config;
    struct lsm_options options = {
        .memtable_bytes = cap_to_disk_size(host, config->lsm.memtable_bytes, MEMTABLES_ON_DISK),
        .write_buffer_total_bytes = config->lsm.write_buffer_total_bytes,
        .block_cache_bytes = config->lsm.block_cache_bytes,
        .filter_bits_per_key = config->lsm.filter_bits_per_key,
        .compression = (enum lsm_compression)config->lsm.compression,
        .ephemeral_prefix = KV_SESSION_PREFIX,
        .expiry_limit_ms = kv_expiry_limit_ms,
        .open_files_max = tables_open_max(host->env),
        .table_bytes = cap_to_disk_size(host, config->lsm.table_bytes, TABLES_ON_DISK),
        .fanout = config->lsm.fanout,
        .level_count = config->lsm.max_levels,
        .l0_slowdown_files = config->lsm.l0_slowdown_files,
        .l0_stop_files = config->lsm.l0_stop_files,
        .rate_limit_bytes_per_s = config->lsm.rate_limit_bytes_per_s,
        .max_background_jobs = config->lsm.max_background_jobs > 0
                                   ? config->lsm.max_background_jobs
                                   : host->env->worker.background_threads,

        /* Derive a separate seed, because the output of host->prng is visible to clients. */
        .random_seed = nk_xxh64(nk_bytes_of_string("lsm"), host->env->random_seed),
    };
    lsm_engine_open(disk_stall_fs(host->disk.stall), &options, &host->engine);
    disk_set_engine(&host->disk, host->engine);
}

struct nk_cluster_member shardhost_member(const struct nk_service_context *context,
                                          const struct identity *identity)
{
    const struct nk_config *config = context->config;
    const struct nk_net *net = &context->env->net;
    struct nk_cluster_member self = {0};
    (void)snprintf(self.node_id, sizeof self.node_id, "%s", config->node_id);
    (void)snprintf(self.role, sizeof self.role, "%s", shardhost_role_ops.name);
    self.incarnation = context->incarnation;
    (void)snprintf(self.bus_address, sizeof self.bus_address, "%s",
                   net->ops->bus_address(net->ctx));
    self.bus_port = net->ops->bus_port(net->ctx);
    (void)snprintf(self.http_address, sizeof self.http_address, "%s", context->http_address);
    self.state = NK_MEMBER_ALIVE;
    self.total_shards = config->cluster.total_shards;
    self.store = identity->store;
    self.version = nk_version_current();
    memcpy(self.cluster_id, identity->cluster_id, sizeof self.cluster_id);
    self.promised_to = identity->promised_to;
    self.settings = nk_cluster_settings_of(config);
    (void)snprintf(self.zone, sizeof self.zone, "%s", config->node.zone);
    return self;
}

static void shardhost_deinit(void **ctx)
{
    struct shardhost *shardhost = *ctx;
    if (shardhost == NULL) {
        return;
    }
    struct host *host = &shardhost->host;
    NK_ASSERT(host->jobs.running == 0);
    close_modules(host);
    metrics_close(&host->metrics);
    pending_close(&host->pending);
    leader_events_close(&host->leader_events);
    group_commit_close(&host->group_commit);
    raftlog_close(&host->log);
    if (host->engine != NULL) {
        lsm_engine_close(&host->engine);
    }
    disk_close(&host->disk);
    peers_close(&host->peers);
    fencing_close(host);
    meta_value_deinit(&host->identity_value);
    relay_close(&host->relay);
    nk_gossip_client_close(&host->gossip_client);
    replies_close(&host->replies);
    replica_ids_close(&host->replica_ids);
    nk_arena_deinit(&host->decode);
    nk_arena_deinit(&host->commands);
    nk_buf_deinit(&host->scratch);
    nk_buf_deinit(&host->value);
    nk_buf_deinit(&host->prefetch_keys);
    change_history_free(&host->change_history);
    nk_free(host->by_shard);
    struct nk_bus *bus = host->context->bus;
    nk_bus_close(&bus);
    nk_free(shardhost);
    *ctx = NULL;
}

const struct nk_role_ops shardhost_role_ops = {
    .name = "shardhost",
    .init = shardhost_init,
    .receive = shardhost_receive,
    .tick = shardhost_tick,
    .stop = shardhost_stop,
    .stopped = shardhost_stopped,
    .deinit = shardhost_deinit,
    .fault = shardhost_fault,
};

enum nk_err shardhost_salvage(const struct nk_service_context *context, struct nk_buf *out,
                              struct nk_text *reason)
{
    return salvage_store(context, out, reason);
}

bool shardhost_is_replaceable(const struct nk_fs *fs)
{
    return store_reset_is_replaceable(fs);
}
