/* The shardhost role, which receives frames and drives all modules from its tick.
 *
 * A tick runs after each batch of received frames and completed jobs. It resumes waiting requests
 * and starts a group commit with everything that the batch has staged. */

#include "services/shardhost/shardhost.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/service/bus.h"
#include "common/service/refusal.h"
#include "services/shardhost/replica/apply.h"
#include "services/shardhost/api/backup_ops.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/api/remove_node.h"
#include "services/shardhost/catchup/log_sender.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/cluster/replica_repair.h"
#include "services/shardhost/cluster/joins.h"
#include "services/shardhost/replica/leader_events.h"
#include "services/shardhost/cluster/leader_balance.h"
#include "services/shardhost/maintenance/log_gc.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/catchup/snapshot_receiver.h"
#include "services/shardhost/lifecycle/recovery.h"
#include "services/shardhost/cluster/registry_leader.h"
#include "services/shardhost/transport/relay.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/api/peer_messages.h"
#include "services/shardhost/api/dispatch.h"
#include "services/shardhost/catchup/snapshot_links.h"
#include "services/shardhost/maintenance/compaction.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/cluster/bootstrap/bootstrap.h"
#include "services/shardhost/cluster/bootstrap/initial_replicas.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/maintenance/scrub.h"

/* The delay before retrying an election that is currently not allowed. */
#define CAMPAIGN_RETRY_US    (100 * NK_US_PER_MS)
#define SNAPSHOTS_US         (50 * NK_US_PER_MS)
#define HOUSEKEEPING_US      NK_US_PER_SEC

/* How long housekeeping may be delayed so that it can share a wakeup with another event. */
#define SLACK_US             (100 * NK_US_PER_MS)
#define SHARDS_REST_US       (30 * NK_US_PER_SEC)
#define CLOCK_SET_MS         ((uint64_t)500)

/* How long a graceful shutdown waits for the disk. */
#define STOP_US              (3 * NK_US_PER_SEC)

/* How long a graceful shutdown keeps redirecting gateways to the new leaders. */
#define LATE_US              (100 * NK_US_PER_MS)

/* Table and memtable sizes are capped so that at least this many fit on the disk, because flushes
 * and compactions need temporary space. */
#define TABLES_ON_DISK       64
#define MEMTABLES_ON_DISK    16

/* Tables may use half of the file descriptors, or fewer if other uses need the rest. */
#define TABLES_PART_OF_FILES 2

/* The descriptors reserved for the bus, the metadata, the log and reads. */
#define FILES_OF_ROLE        40

/* The descriptors reserved for each flush or compaction. */
#define FILES_OF_JOB         4
#define TABLES_OPEN_MIN      8

struct shardhost {
    struct host host;

    /* Whether this store was removed from the cluster, so that the process must exit. */
    bool removed;

    uint64_t started_us;

    /* When housekeeping last ran. */
    uint64_t housekeeping_us;

    /* When per-shard housekeeping last ran. */
    uint64_t shards_us;

    /* The offset of the wall clock from the monotonic clock at that time. */
    uint64_t wall_ahead_ms;

    /* The generation of the cluster state that /health shows. */
    uint64_t generation_shown;

    /* When the shutdown started. */
    uint64_t stop_us;

    /* The last time during shutdown at which the host led a shard or had a waiting request. */
    uint64_t busy_us;

    /* Set once the shutdown waits only for the log, and no longer for table I/O. */
    bool stop_over;

    /* The error if the log could not be written before the shutdown timeout. */
    enum nk_err stop_fault;
};

static_assert((int)NK_CONFIG_COMPRESSION_NONE == (int)LSM_COMPRESSION_NONE &&
                  (int)NK_CONFIG_COMPRESSION_LZ4 == (int)LSM_COMPRESSION_LZ4 &&
                  (int)NK_CONFIG_COMPRESSION_ZSTD == (int)LSM_COMPRESSION_ZSTD,
              "the setting names the engine's numbers");

static void handle_registry_change(struct host *host)
{
    peer_addresses_invalidate(host);
    replica_repair_wake_now(host);
}

static const struct host_hooks hooks = {
    .leadership_changed = replica_repair_leadership_changed,
    .repair_needed = replica_repair_wake,
    .stopped_serving = compaction_clear_disk_full,
    .write_completed = backup_ops_record_latency,
    .store_activated = replica_repair_await_store,
    .registry_changed = handle_registry_change,
};

static void shorten_support(struct host *host);
static void run_timers(struct host *host, uint64_t now_us);
static void run_snapshots(struct host *host);
static uint64_t advance_replicas(struct host *host);
static bool notify_durable_replicas(struct host *host);
static void estimate_space(struct host *host);
static void housekeeping(struct shardhost *shardhost, uint64_t now_us);
static bool shards_due(struct shardhost *shardhost, uint64_t now_us, uint64_t wall_ms);
static void run_shard_housekeeping(struct host *host, uint64_t now_us, uint64_t wall_ms);
static void update_size_metrics(struct host *host);
static void check_shutdown_timeout(struct shardhost *shardhost, uint64_t now_us);
static void update_health(struct shardhost *shardhost);
static bool has_failed(const struct shardhost *shardhost);
static uint64_t next_tick_us(const struct shardhost *shardhost);
static void open_engine(struct host *host);
static void open_member(struct shardhost *shardhost);
static void role_deinit(void **ctx);

/* ---- The tick ---- */

/* Makes every replica of a fenced store report that it does not lead. A sole voter remains the Raft
 * leader without any peer, so no other event would cause this. */
static void withdraw_leaders(struct host *host)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        replica_tick(NK_CONTAINER_OF(at, struct replica, link));
    }
}

static uint64_t role_tick(void *ctx)
{
    struct shardhost *shardhost = ctx;
    struct host *host = &shardhost->host;
    uint64_t now_us = host_now_us(host);
    if (fencing_tick(host)) {
        withdraw_leaders(host);
    }
    disk_check_calls(&host->disk, now_us);
    estimate_space(host);
    leader_balance_tick(host);
    peer_messages_tick(host);
    run_timers(host, now_us);
    if (now_us - shardhost->housekeeping_us >= HOUSEKEEPING_US) {
        shardhost->housekeeping_us = now_us;
        housekeeping(shardhost, now_us);
        if (now_us - shardhost->started_us >= host->identity.support_ms * NK_US_PER_MS) {
            shorten_support(host);
        }
    }
    uint64_t next_us = bootstrap_tick(host);
    next_us = nk_min_u64(next_us, joins_tick(host));
    next_us = nk_min_u64(next_us, initial_replicas_tick(host));
    if (now_us >= replica_repair_next_us(host)) {
        replica_repair_tick(host);
    }
    run_snapshots(host);
    next_us = nk_min_u64(next_us, advance_replicas(host));
    next_us = nk_min_u64(next_us, membership_tick(host));
    destroy_tick(host);
    log_gc_flush(host);
    log_sender_run(host);
    compaction_begin(host);
    scrub_tick(host);
    replication_flush(host);
    check_shutdown_timeout(shardhost, now_us);
    next_us =
        nk_min_u64(next_us, replies_flush(host->replies, now_us, peers_next_tick_us(host->peers)));
    update_health(shardhost);
    next_us = nk_min_u64(next_us, nk_member_tick(host->member));
    return nk_min_u64(next_us, next_tick_us(shardhost));
}

/* Persists a lower support duration. A store without a cluster is skipped, because it supports no
 * peers and bootstrap.c writes its identity. */
static void shorten_support(struct host *host)
{
    if (identity_has_cluster(&host->identity) &&
        identity_shorten_support(host->config, &host->identity)) {
        struct nk_buf image = {0};
        identity_encode(host->config, &host->identity, &image);
        kept_value_put(&host->kept_identity, nk_buf_bytes(&image));
        nk_buf_deinit(&image);
    }
}

static void run_timers(struct host *host, uint64_t now_us)
{
    struct nk_heap_node *due;
    while ((due = nk_heap_peek(&host->queues.timers)) != NULL && due->order <= now_us) {
        struct replica *replica = NK_CONTAINER_OF(due, struct replica, queued.timer);
        nk_heap_remove(&host->queues.timers, due);
        if (replica->may_lead || replication_may_campaign(host)) {
            replica_tick(replica);
        } else {
            due->order = now_us + CAMPAIGN_RETRY_US;
            nk_heap_push(&host->queues.timers, due);
        }
    }
}

static void run_snapshots(struct host *host)
{
    for (struct nk_list *at = host->queues.snapshots.next; at != &host->queues.snapshots;) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, queued.snapshots);
        at = at->next;
        snapshot_source_run(replica);
        snapshot_receiver_run(replica);
        if (!replica->last_step.checkpoint_wanted && replica->last_step.checkpoint_named == NULL &&
            replica->source.checkpoint == NULL && replica->installer.pull == NULL) {
            nk_list_remove(&replica->queued.snapshots);
        }
    }
    snapshot_receiver_flush(host);
}

/* Processes the results of the last group commit, and starts the next one with the records that
 * this stages. Returns the time at which it must be called again. */
static uint64_t advance_replicas(struct host *host)
{
    uint64_t next_us;
    (void)notify_durable_replicas(host);
    do {
        apply_run(host);
        next_us = registry_leader_tick(host);
        dispatch_resume(host);
        (void)write_resume(host);
        group_commit_begin(host->commit);

        /* Starting a group commit frees capacity for deferred writes. */
    } while (notify_durable_replicas(host) || write_resume(host));
    return next_us;
}

/* Notifies the replicas whose records have become durable. Returns whether any replica was
 * notified. */
static bool notify_durable_replicas(struct host *host)
{
    uint32_t shard;
    uint64_t persist_id;
    bool told = false;
    while (group_commit_take_durable(host->commit, &shard, &persist_id)) {
        told |= replica_id_writer_persisted(host->by_id[shard], persist_id);
    }
    replica_id_writer_run(host);
    return told;
}

/* Estimates the effect of pending flushes and compactions on free space. They write their output
 * before the log segments and tables that it replaces are deleted. */
static void estimate_space(struct host *host)
{
    struct lsm_space space = lsm_engine_space(host->engine);
    host->disk.flush_bytes = space.memtable_bytes;
    host->disk.returned_bytes = log_gc_returned(host, space.memtable_bytes) + space.file_bytes -
                                nk_min_u64(space.table_bytes, space.file_bytes);
}

static void housekeeping(struct shardhost *shardhost, uint64_t now_us)
{
    struct host *host = &shardhost->host;
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    disk_check_space(&host->disk);
    backup_ops_tick(host);
    if (!fencing_is_fenced(host)) {
        store_reset_tick(host);
    }
    shardhost->removed = shardhost->removed || remove_node_is_complete(host);
    leader_events_tick(host->leader_events);
    relay_tick(host->relay);
    clock_offsets_tick(host);
    destroy_log_summary(host);
    lsm_engine_set_space_short(host->engine, host->disk.nearly_full);
    lsm_engine_set_free_bytes(host->engine, nk_max_u64(host->disk.free_bytes, 1));
    log_gc_check(host, now_us);
    if (shards_due(shardhost, now_us, wall_ms)) {
        run_shard_housekeeping(host, now_us, wall_ms);
        clock_anchors_save(host);
        destroy_probe_leaders(host);
    }
    nk_gauge_set(&host->metrics.missing_peers, (int64_t)peers_missing(host->peers));
    struct peers_network network = peers_measure_network(host->peers);
    nk_gauge_set(&host->metrics.peer_round_trip, (int64_t)(network.round_trip_ms * NK_US_PER_MS));
    nk_gauge_set(&host->metrics.peer_queued_bytes, (int64_t)network.queued_bytes);
    nk_gauge_set(&host->metrics.pending_requests, (int64_t)host->pending.count);
    nk_gauge_set(&host->metrics.pending_bytes, (int64_t)host_bytes(host));
    nk_gauge_set(&host->metrics.deferred_writes, (int64_t)host->pending.deferred.count);
    nk_gauge_set(&host->metrics.retained_bytes, (int64_t)host->totals.retained_bytes);
}

/* Returns whether per-shard housekeeping is due. It is skipped while the host is idle, because
 * scanning thousands of shards every second costs one percent of a core. A change of the wall clock
 * also triggers it, for replica_keep_time. */
static bool shards_due(struct shardhost *shardhost, uint64_t now_us, uint64_t wall_ms)
{
    struct host *host = &shardhost->host;
    uint64_t ahead_ms = wall_ms - now_us / NK_US_PER_MS;
    uint64_t set_by_ms = nk_max_u64(ahead_ms, shardhost->wall_ahead_ms) -
                         nk_min_u64(ahead_ms, shardhost->wall_ahead_ms);
    if (!host->queues.housekeeping_due && host->pending.count == 0 && !host->disk.full &&
        set_by_ms < CLOCK_SET_MS && now_us - shardhost->shards_us < SHARDS_REST_US) {
        return false;
    }
    host->queues.housekeeping_due = false;
    shardhost->wall_ahead_ms = ahead_ms;
    shardhost->shards_us = now_us;
    return true;
}

static void run_shard_housekeeping(struct host *host, uint64_t now_us, uint64_t wall_ms)
{
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        replica_expire(replica, now_us);
        if (!host->stopping) {
            replica_keep_time(replica, now_us, wall_ms);
        }
    }
    compaction_retry(host);
    update_size_metrics(host);
}

static void update_size_metrics(struct host *host)
{
    uint64_t keys = 0;
    uint64_t data_bytes = 0;
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct replica *replica = NK_CONTAINER_OF(at, struct replica, link);
        /* A replica that was quarantined at startup has no state machine until it is repaired. */
        if (replica->kv != NULL && replica->metrics != NULL) {
            struct lsm_shape shape;
            lsm_get_shape(replica->db, &shape);
            uint64_t session_records = kv_session_record_count(replica->kv);

            /* The keys of the system shard are not counted. */
            if (replica->shard_id < host->total_shards) {
                keys += shape.key_count - nk_min_u64(shape.key_count, session_records);
            }
            data_bytes += shape.table_bytes + shape.memtable_bytes;
            metrics_shard_tree(replica->metrics, &shape);
        }
    }
    nk_gauge_set(&host->metrics.keys, (int64_t)keys);
    nk_gauge_set(&host->metrics.data_bytes, (int64_t)data_bytes);
}

/* Enforces the shutdown timeout. An unwritten log is a fatal error, whereas unfinished reads and
 * flushes can be abandoned without losing data. */
static void check_shutdown_timeout(struct shardhost *shardhost, uint64_t now_us)
{
    struct host *host = &shardhost->host;
    if (!host->stopping) {
        return;
    }
    if (!shardhost->stop_over) {
        clock_anchors_save(host);
    }
    if (!replication_stopped(host) || host->pending.count > 0) {
        shardhost->busy_us = now_us;
    }
    if (shardhost->stop_over || now_us < shardhost->stop_us + STOP_US) {
        return;
    }
    shardhost->stop_over = true;
    if (!group_commit_idle(host->commit)) {
        shardhost->stop_fault = group_commit_obstacle(host->commit);
    } else if (host->jobs_running > 0) {
        const char *call;
        uint64_t since_us = disk_stall_oldest_us(host->disk.stall, &call);
        uint64_t running_us = since_us != 0 && since_us < now_us ? now_us - since_us : 0;
        nk_log_warn(&host->env->log, "shardhost",
                    "the stop waits no longer for reads, flushes and compactions",
                    NK_LOG_NUMBER("jobs", host->jobs_running), NK_LOG_TEXT("call", call),
                    NK_LOG_NUMBER("running_ms", running_us / NK_US_PER_MS));
    }
}

static void update_health(struct shardhost *shardhost)
{
    struct host *host = &shardhost->host;
    struct nk_health *health = host->context->health;
    nk_health_beat(health);
    const char *obstacle = readiness_obstacle(host);
    nk_health_set_ready(health, obstacle[0] == '\0', obstacle);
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
    } else {
        nk_health_set(health, NK_HEALTHY, "");
    }
    uint64_t generation = nk_member_generation(host->member);
    if (generation != shardhost->generation_shown) {
        shardhost->generation_shown = generation;
        nk_cluster_show_nodes(nk_member_cluster(host->member), health);
    }
}

static bool has_failed(const struct shardhost *shardhost)
{
    const char *reason;
    return shardhost->stop_fault != NK_OK || bootstrap_fault(&shardhost->host, &reason) != NK_OK ||
           replica_id_writer_fault(&shardhost->host) != NK_OK ||
           group_commit_fault(shardhost->host.commit) != NK_OK;
}

static uint64_t next_tick_us(const struct shardhost *shardhost)
{
    const struct host *host = &shardhost->host;
    uint64_t next_us =
        nk_min_u64(shardhost->housekeeping_us + HOUSEKEEPING_US + SLACK_US,
                   nk_min_u64(write_next_us(host), peer_messages_next_tick_us(host)));
    next_us = nk_min_u64(next_us, apply_next_us(host));
    next_us = nk_min_u64(next_us, log_sender_next_us(host));
    next_us = nk_min_u64(next_us, replica_repair_next_us(host));
    if (!nk_list_empty(&host->queues.snapshots) || destroy_in_progress(host)) {
        next_us = nk_min_u64(next_us, host_now_us(host) + SNAPSHOTS_US);
    }

    /* No flushes or compactions are started during shutdown. */
    if (!host->stopping) {
        next_us = nk_min_u64(next_us, lsm_engine_next_us(host->engine));
    } else if (host_now_us(host) < shardhost->busy_us + LATE_US) {
        next_us = nk_min_u64(next_us, shardhost->busy_us + LATE_US);
    } else if (!shardhost->stop_over) {
        next_us = nk_min_u64(next_us, shardhost->stop_us + STOP_US);
    }
    if (nk_heap_peek(&host->queues.timers) != NULL) {
        next_us = nk_min_u64(next_us, nk_heap_peek(&host->queues.timers)->order);
    }
    return next_us;
}

/* ---- Role callbacks ---- */

static void role_receive(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct shardhost *shardhost = ctx;
    dispatch_frame(&shardhost->host, from, frame);
}

static enum nk_err role_fault(void *ctx, struct nk_text *reason)
{
    const struct shardhost *shardhost = ctx;
    const struct host *host = &shardhost->host;
    if (group_commit_fault(host->commit) != NK_OK) {
        const struct raftlog_fault *fault = raftlog_last_fault(host->log);
        nk_text_add(reason, "the raft log could not be written: ");
        nk_text_add(reason, nk_err_name(fault->err));
        nk_text_add(reason, " (");
        nk_text_add(reason, fault->file);
        nk_text_add(reason, ", offset ");
        nk_text_add_u64(reason, fault->offset);
        nk_text_add(reason, ")");
        return group_commit_fault(host->commit);
    }
    if (replica_id_writer_fault(host) != NK_OK) {
        nk_text_add(reason, "the id of a new replica (meta/shardhost) cannot be written: ");
        nk_text_add(reason, nk_err_name(replica_id_writer_fault(host)));
        return replica_id_writer_fault(host);
    }
    if (shardhost->stop_fault != NK_OK) {
        nk_text_add(reason, "the raft log could not be written within ");
        nk_text_add_u64(reason, STOP_US / NK_US_PER_SEC);
        nk_text_add(reason, " s of the stop: ");
        nk_text_add(reason, shardhost->stop_fault == NK_NO_SPACE ? "the disk is full"
                            : shardhost->stop_fault == NK_BUSY
                                ? "there is no free file descriptor or kernel memory"
                                : "the disk hangs");
        nk_text_add(reason, "; writes that were not answered may be lost");
        return shardhost->stop_fault;
    }
    if (fencing_fault(host, reason) != NK_OK) {
        return NK_CONFLICT;
    }
    if (shardhost->removed) {
        nk_text_add(reason,
                    "this node was removed from the cluster: to join as a new one, start it "
                    "with an empty data directory");
        return NK_INVALID;
    }
    const char *bootstrap_reason;
    enum nk_err err = bootstrap_fault(host, &bootstrap_reason);
    if (err != NK_OK) {
        nk_text_add(reason, bootstrap_reason);
        return err;
    }
    if (nk_member_fault(host->member) != NK_OK) {
        nk_text_add(reason, "another live shardhost has this node_id");
        if (nk_list_empty(&host->shards)) {
            nk_refusal_record(host->context);
        }
    }
    return nk_member_fault(host->member);
}

static enum nk_err role_init(const struct nk_service_context *context, void **out_role,
                             struct nk_text *reason)
{
    struct nk_bus *bus;
    enum nk_err err = nk_bus_open(context, shardhost_role_ops.name, &bus, reason);
    if (err != NK_OK) {
        *out_role = NULL;
        return err;
    }
    context = nk_bus_context(bus);
    struct shardhost *shardhost = nk_alloc_zero(1, sizeof *shardhost);
    struct host *host = &shardhost->host;
    host->context = context;
    host->hooks = &hooks;
    host->env = context->env;
    host->config = context->config;
    host->total_shards = context->config->cluster.total_shards;
    host->shard_count = host->total_shards + 1;
    host->by_id = nk_alloc_zero(host->shard_count, sizeof *host->by_id);
    nk_prng_init(&host->prng, context->env->random_seed);
    nk_list_init(&host->shards);
    nk_list_init(&host->queues.ready);
    nk_list_init(&host->queues.applying);

    nk_list_init(&host->queues.sending);
    nk_list_init(&host->queues.heartbeat);
    nk_list_init(&host->queues.unconfirmed);
    nk_list_init(&host->queues.snapshots);
    nk_list_init(&host->queues.lacking);

    nk_heap_init(&host->queues.timers);
    kv_arena_init(&host->commands);
    nk_arena_init(&host->decode, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    pending_open(&host->pending);
    leader_events_open(host->env, host->shard_count, &host->leader_events);
    kept_value_init(&host->kept_identity, host->env, IDENTITY_KEY, &host->jobs_running);
    shardhost->started_us = host_now_us(host);
    shardhost->housekeeping_us = shardhost->started_us;
    apply_open(host);
    backup_ops_open(host);
    bootstrap_open(host);
    destroy_open(host);
    initial_replicas_open(host);
    leader_balance_open(host);
    log_gc_open(host);
    log_sender_open(host);
    peer_addresses_open(host);
    readiness_open(host);
    replica_id_writer_open(host);
    replica_repair_open(host);
    scrub_open(host);
    snapshot_receiver_open(host);
    snapshot_source_open(host);
    store_reset_open(host);
    write_open(host);

    uint32_t previous_support_ms = 0;
    err = recovery_identify(host, &previous_support_ms, reason);
    membership_open(host);
    joins_open(host);
    registry_leader_open(host);
    if (err == NK_OK) {
        err = nk_refusal_check(context, reason);
    }
    if (err == NK_OK) {
        err = replica_ids_open(context, &host->replica_ids, reason);
    }
    if (err == NK_OK) {
        disk_open(&host->disk, context, &host->metrics, &host->jobs_running);
        open_engine(host);
        metrics_open(&host->metrics, context->metrics, lsm_engine_stats(host->engine));
        replies_open(context, &host->metrics, &host->replies);
        open_member(shardhost);
        relay_open(context, host->member, &host->relay);
        cluster_version_announce(host, membership_registry(host));
        peers_open(context, &host->identity, previous_support_ms, &host->peers);
        peer_addresses_load(host);
        peer_addresses_connect(host);
        clock_anchors_open(host);
        clock_offsets_open(host);
        err = recovery_run(host, reason);
    }
    if (err == NK_OK) {
        err = fencing_open(host, reason);
    }
    if (err == NK_OK) {
        peers_set_lineage(host->peers, fencing_lineage(host));
        err = bootstrap_open_system_shard(host, reason);
    }
    *out_role = shardhost;

    /* The log or the identity is missing or corrupt. */
    if (err == NK_NOT_FOUND || err == NK_CORRUPT) {
        peer_addresses_load(host);
        bool replaced = store_reset_set_aside(host, reason);
        err = err == NK_NOT_FOUND && !replaced ? NK_INVALID : NK_CORRUPT;
    }
    if (err == NK_OK) {
        store_reset_load(host);
        disk_look(&host->disk);
    } else {
        role_deinit(out_role);
    }
    return err;
}

/* Returns the limit on open tables, which leaves enough descriptors for everything else. A result
 * of 0 selects the engine's default. */
static size_t tables_open_max(const struct nk_env *env)
{
    uint64_t files = env->open_files_max;
    uint64_t others = FILES_OF_ROLE + (uint64_t)FILES_OF_JOB * env->worker.background_threads;
    uint64_t left = files > others ? files - others : 0;
    size_t most = (size_t)nk_min_u64(files / TABLES_PART_OF_FILES, left);
    return files > 0 ? nk_max_size(most, TABLES_OPEN_MIN) : 0;
}

/* Returns `wanted`, reduced if necessary so that `count` files of that size fit on the disk. */
static uint64_t bound_by_disk(const struct host *host, uint64_t wanted, uint64_t count)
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
        .memtable_bytes = bound_by_disk(host, config->lsm.memtable_bytes, MEMTABLES_ON_DISK),
        .write_buffer_total_bytes = config->lsm.write_buffer_total_bytes,
        .block_cache_bytes = config->lsm.block_cache_bytes,
        .filter_bits_per_key = config->lsm.filter_bits_per_key,
        .compression = (enum lsm_compression)config->lsm.compression,
        .open_files_max = tables_open_max(host->env),
        .table_bytes = bound_by_disk(host, config->lsm.table_bytes, TABLES_ON_DISK),
        .fanout = config->lsm.fanout,
        .level_count = config->lsm.max_levels,
        .l0_slowdown_files = config->lsm.l0_slowdown_files,
        .l0_stop_files = config->lsm.l0_stop_files,
        .rate_limit_bytes_per_s = config->lsm.rate_limit_bytes_per_s,
        .max_background_jobs = config->lsm.max_background_jobs > 0
                                   ? config->lsm.max_background_jobs
                                   : host->env->worker.background_threads,
    };
    lsm_engine_open(disk_stall_fs(host->disk.stall), &options, &host->engine);
}

static void open_member(struct shardhost *shardhost)
{
    struct host *host = &shardhost->host;
    struct nk_cluster_member self = {0};
    (void)snprintf(self.node_id, sizeof self.node_id, "%s", host->config->node_id);
    (void)snprintf(self.role, sizeof self.role, "%s", shardhost_role_ops.name);
    self.incarnation = host->context->incarnation;
    (void)snprintf(self.bus_address, sizeof self.bus_address, "%s",
                   host->env->net.ops->bus_address(host->env->net.ctx));
    self.bus_port = host->env->net.ops->bus_port(host->env->net.ctx);
    (void)snprintf(self.http_address, sizeof self.http_address, "%s", host->context->http_address);
    self.state = NK_MEMBER_ALIVE;
    self.total_shards = host->total_shards;
    self.store = host->identity.store;
    self.version = cluster_version_of_build();
    memcpy(self.cluster_id, host->identity.cluster_id, sizeof self.cluster_id);
    self.promised_to = host->identity.promised_to;
    self.settings = nk_cluster_settings_of(host->config);
    nk_member_open(host->context, &self, &host->member);
}

static void role_stop(void *ctx)
{
    struct shardhost *shardhost = ctx;
    shardhost->host.stopping = true;
    shardhost->stop_us = host_now_us(&shardhost->host);
    shardhost->busy_us = shardhost->stop_us;
    fencing_stop(&shardhost->host);
    replication_stop(&shardhost->host);
}

/* Returns whether the graceful shutdown is complete. The host keeps responding briefly after its
 * leaders have been transferred, because gateways send it requests until they learn the new
 * leaders. Without a response, the outcome of those writes would be unknown. */
static bool role_stopped(void *ctx)
{
    const struct shardhost *shardhost = ctx;
    const struct host *host = &shardhost->host;
    uint64_t now_us = host_now_us(host);

    /* A transfer takes one round trip to complete the log and two to elect the successor. */
    uint64_t timeout_us = (host->config->raft.election_timeout_max_ms +
                           3 * peers_measure_network(host->peers).round_trip_ms) *
                          NK_US_PER_MS;
    uint64_t late_us = replication_has_others(host) ? LATE_US : 0;
    bool handed_over = now_us - shardhost->stop_us >= timeout_us ||
                       (replication_stopped(host) && now_us - shardhost->busy_us >= late_us);
    return handed_over && group_commit_idle(host->commit) &&
           (host->jobs_running == 0 || shardhost->stop_over);
}

static void role_deinit(void **ctx)
{
    struct shardhost *shardhost = *ctx;
    if (shardhost == NULL) {
        return;
    }
    struct host *host = &shardhost->host;
    NK_ASSERT(host->jobs_running == 0);
    pending_expire(&host->pending, &host->queues.ready, UINT64_MAX);
    destroy_close(host);
    log_sender_close(host);
    backup_ops_close(host);
    lifecycle_close(host);
    apply_close(host);
    bootstrap_close(host);
    initial_replicas_close(host);
    leader_balance_close(host);
    log_gc_close(host);
    peer_addresses_close(host);
    readiness_close(host);
    replica_id_writer_close(host);
    replica_repair_close(host);
    scrub_close(host);
    snapshot_receiver_close(host);
    snapshot_source_close(host);
    store_reset_close(host);
    write_close(host);

    metrics_close(&host->metrics);
    registry_leader_close(host);
    joins_close(host);
    membership_close(host);
    pending_close(&host->pending);

    leader_events_close(&host->leader_events);
    nk_heap_deinit(&host->queues.timers);
    group_commit_close(&host->commit);
    raftlog_close(&host->log);
    if (host->engine != NULL) {
        lsm_engine_close(&host->engine);
    }
    disk_close(&host->disk);
    peers_close(&host->peers);
    fencing_close(host);
    clock_anchors_close(host);
    clock_offsets_close(host);

    kept_value_deinit(&host->kept_identity);
    relay_close(&host->relay);
    nk_member_close(&host->member);
    replies_close(&host->replies);
    replica_ids_close(&host->replica_ids);
    nk_arena_deinit(&host->decode);
    nk_arena_deinit(&host->commands);
    nk_buf_deinit(&host->scratch);
    nk_buf_deinit(&host->value);
    nk_free(host->by_id);
    struct nk_bus *bus = host->context->bus;
    nk_bus_close(&bus);
    nk_free(shardhost);
    *ctx = NULL;
}

const struct nk_role_ops shardhost_role_ops = {
    .name = "shardhost",
    .init = role_init,
    .receive = role_receive,
    .tick = role_tick,
    .stop = role_stop,
    .stopped = role_stopped,
    .deinit = role_deinit,
    .fault = role_fault,
};

bool shardhost_is_replaceable(const struct nk_config *config, const struct nk_fs *fs)
{
    return store_reset_is_replaceable(config, fs);
}
