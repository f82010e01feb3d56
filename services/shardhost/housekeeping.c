#include "services/shardhost/housekeeping.h"

#include "common/base/alloc.h"
#include "services/shardhost/api/remove_node.h"
#include "services/shardhost/catchup/snapshot_installer.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/lifecycle/store_reset.h"
#include "services/shardhost/maintenance/keyspace_review.h"
#include "services/shardhost/maintenance/compaction.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/maintenance/expiration.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/change_history.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/replica/known_faults.h"
#include "services/shardhost/replica/missed_writes.h"
#include "services/shardhost/replica/leader_events.h"
#include "services/shardhost/transport/relay.h"

#define HOUSEKEEPING_US      NK_US_PER_SEC

/* How long housekeeping may be delayed so that it can share a wakeup with another event. */
#define SLACK_US             (100 * NK_US_PER_MS)

/* The replicas are visited at least this often, even if the host is idle. */
#define SCAN_INTERVAL_MAX_US (30 * NK_US_PER_SEC)

/* If the offset between the wall clock and the monotonic clock changes by this much, the wall clock
 * is assumed to have been stepped. */
#define CLOCK_STEP_MS        ((uint64_t)500)

/* The disk counts as idle while the clients write and read less than this per interval, which is
 * about one percent of what a slow disk can do. */
#define IDLE_DISK_BYTES      NK_MIB

struct housekeeping {
    uint64_t started_us;

    /* The times of the last run, and of the last run that visited the replicas. */
    uint64_t last_run_us;
    uint64_t last_scan_us;

    /* The offset of the wall clock from the monotonic clock at `last_scan_us`. */
    uint64_t wall_offset_ms;

    /* The cumulative disk traffic of the clients at `last_run_us`. */
    uint64_t client_disk_bytes;

    bool removed;
};

/* Persists a reduced identity.support_ms if the configured value has been lowered. A store that
 * does not belong to a cluster is skipped, because it has granted no liveness support to any peer,
 * and because bootstrap.c is responsible for writing its identity. */
static void shorten_support(struct host *host)
{
    if (identity_has_cluster(&host->identity) &&
        identity_shorten_support(host->config, &host->identity)) {
        identity_write_async(host->config, &host->identity, &host->identity_value);
    }
}

static void update_disk_idleness(struct host *host)
{
    uint64_t bytes = nk_counter_get(&raftlog_stats(host->log)->bytes) +
                     nk_counter_get(&lsm_engine_stats(host->engine)->cache_miss_bytes);
    lsm_engine_set_idle(host->engine,
                        bytes - host->housekeeping->client_disk_bytes < IDLE_DISK_BYTES);
    host->housekeeping->client_disk_bytes = bytes;
}

static void update_size_metrics(struct host *host)
{
    uint64_t keys = 0;
    uint64_t data_bytes = 0;
    uint64_t leader_keys = 0;
    uint64_t leader_data_bytes = 0;
    uint64_t keyspace_count = 0;
    uint64_t keyspace_bytes = 0;
    uint64_t idempotency_records = 0;
    uint64_t idempotency_bytes = 0;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        /* A replica that was quarantined at startup has no state machine until it is repaired. */
        if (replica->kv != NULL && replica->metrics != NULL) {
            struct lsm_shape shape;
            lsm_get_shape(replica->db, &shape);

            /* The keys of the system shard are not counted. */
            if (replica->shard_id < host->total_shards) {
                keys += kv_user_key_count(replica->kv, &shape);
                if (nk_health_row(host->context->health, replica->shard_id)->is_leader) {
                    leader_keys += keyspace_review_total_keys(replica, &shape);
                    keyspace_count += replica->keyspaces.count;
                    keyspace_bytes += replica->keyspaces.bytes;
                    leader_data_bytes += shape.table_bytes + shape.memtable_bytes;
                }
            }
            data_bytes += shape.table_bytes + shape.memtable_bytes;
            idempotency_records += shape.ephemeral_count;
            idempotency_bytes += shape.ephemeral_bytes;
            metrics_shard_tree(replica->metrics, &shape);
        }
    }
    nk_gauge_set(&host->metrics.keys, (int64_t)keys);
    nk_gauge_set(&host->metrics.data_bytes, (int64_t)data_bytes);
    nk_gauge_set(&host->metrics.leader_keys, (int64_t)leader_keys);
    nk_gauge_set(&host->metrics.leader_data_bytes, (int64_t)leader_data_bytes);
    host->leader_gauges_outdated = false;
    nk_gauge_set(&host->metrics.keyspaces, (int64_t)keyspace_count);
    nk_gauge_set(&host->metrics.keyspace_bytes, (int64_t)keyspace_bytes);
    nk_gauge_set(&host->metrics.idempotency_records, (int64_t)idempotency_records);
    nk_gauge_set(&host->metrics.idempotency_bytes, (int64_t)idempotency_bytes);
}

static void run_shard_housekeeping(struct host *host, uint64_t now_us, uint64_t wall_ms)
{
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        replica_expire_requests(replica, now_us);
        replica_report_missed_write(replica);
        snapshot_installer_review_copy(replica);
        if (!host->stopping) {
            replica_maintain_log_time(replica, now_us, wall_ms);
        }
    }
    compaction_retry(host);
    update_size_metrics(host);
    expiration_update_metrics(host);
}

/* Returns whether per-shard housekeeping is due. It is skipped while the host is idle, because
 * scanning thousands of shards every second costs one percent of a core. A step of the wall clock
 * also triggers a scan, because replica_maintain_log_time must react to it. */
static bool shard_scan_is_due(struct host *host, uint64_t now_us, uint64_t wall_ms)
{
    uint64_t offset_ms = wall_ms - now_us / NK_US_PER_MS;
    uint64_t step_ms = nk_max_u64(offset_ms, host->housekeeping->wall_offset_ms) -
                       nk_min_u64(offset_ms, host->housekeeping->wall_offset_ms);
    if (!work_queues_take_housekeeping_request(host) && host->pending.count == 0 &&
        !host->disk.full && !host->disk.nearly_full && step_ms < CLOCK_STEP_MS &&
        now_us - host->housekeeping->last_scan_us < SCAN_INTERVAL_MAX_US) {
        return false;
    }
    host->housekeeping->wall_offset_ms = offset_ms;
    host->housekeeping->last_scan_us = now_us;
    return true;
}

static void run_periodic_tasks(struct host *host, uint64_t now_us)
{
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    disk_check_space(&host->disk);
    snapshot_source_expire(host);
    if (!fencing_is_fenced(host)) {
        store_reset_update_marker(host);
        lost_data_tick(host);
    }
    host->housekeeping->removed = host->housekeeping->removed || remove_node_is_complete(host);
    leader_events_tick(host->leader_events);
    known_faults_save(host);
    missed_writes_save(host);
    relay_tick(host->relay);
    clock_offsets_tick(host);
    destroy_log_summary(host);
    update_disk_idleness(host);
    log_truncation_check(host, now_us);
    if (shard_scan_is_due(host, now_us, wall_ms)) {
        run_shard_housekeeping(host, now_us, wall_ms);
        clock_anchors_save(host);
        destroy_probe_leaders(host);
    }
    nk_gauge_set(&host->metrics.idempotency_window,
                 (int64_t)(membership_settings(host).idempotency_ttl_ms * NK_US_PER_MS));
    nk_gauge_set(&host->metrics.missing_peers, (int64_t)peers_unreachable_count(host->peers));
    struct peers_network network = peers_measure_network(host->peers);
    nk_gauge_set(&host->metrics.peer_round_trip, (int64_t)(network.round_trip_ms * NK_US_PER_MS));
    nk_gauge_set(&host->metrics.peer_queued_bytes, (int64_t)network.queued_bytes);
    nk_gauge_set(&host->metrics.pending_requests, (int64_t)host->pending.count);
    nk_gauge_set(&host->metrics.pending_bytes, (int64_t)host_bytes(host));
    nk_gauge_set(&host->metrics.deferred_writes, (int64_t)host->pending.deferred.count);
    nk_gauge_set(&host->metrics.retained_bytes, (int64_t)host->totals.retained_bytes);
    struct change_history_usage history = change_history_usage(host->change_history, now_us);
    nk_gauge_set(&host->metrics.watch_history_bytes, (int64_t)history.bytes);
    nk_gauge_set(&host->metrics.watch_history_age, (int64_t)history.age_s);
}

void housekeeping_open(struct host *host)
{
    host->housekeeping = nk_alloc_zero(1, sizeof *host->housekeeping);
    host->housekeeping->started_us = host_now_us(host);
    host->housekeeping->last_run_us = host->housekeeping->started_us;
}

void housekeeping_close(struct host *host)
{
    nk_free(host->housekeeping);
    host->housekeeping = NULL;
}

uint64_t housekeeping_tick(struct host *host)
{
    struct housekeeping *housekeeping = host->housekeeping;
    uint64_t now_us = host->tick_us;
    if (now_us - housekeeping->last_run_us >= HOUSEKEEPING_US) {
        housekeeping->last_run_us = now_us;
        run_periodic_tasks(host, now_us);
        if (now_us - housekeeping->started_us >= host->identity.support_ms * NK_US_PER_MS) {
            shorten_support(host);
        }
    }
    return housekeeping->last_run_us + HOUSEKEEPING_US + SLACK_US;
}

bool housekeeping_store_is_removed(const struct host *host)
{
    return host->housekeeping->removed;
}
