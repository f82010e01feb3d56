#include "services/shardhost/metrics/metrics.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/warm.h"

#define SERIES_COUNT (5 + LSM_LEVEL_COUNT)

struct shard_metrics {
    struct nk_health_row *health;
    struct nk_gauge commit_index;
    struct nk_gauge term;
    struct nk_gauge leader;
    struct nk_gauge memtable_bytes;
    struct nk_gauge table_count[LSM_LEVEL_COUNT];
    struct nk_counter leader_changes;

    /* The row for the system shard, which /health does not list. */
    struct nk_health_row system;
    struct nk_series *series[SERIES_COUNT];
};

static const char *const level_names[] = {"L0", "L1", "L2", "L3", "L4", "L5", "L6"};

static_assert(NK_COUNT_OF(level_names) == LSM_LEVEL_COUNT, "every level must have a name");

/* A compaction takes from about a millisecond to minutes. */
static const uint64_t compaction_bounds_us[] = {
    1000, 4000, 16000, 64000, 256000, 1000000, 4000000, 8000000, 16000000, 64000000, 256000000,
};

static_assert(NK_COUNT_OF(compaction_bounds_us) <= NK_HISTOGRAM_BUCKETS_MAX,
              "the buckets must fit in a histogram");

static void add_compaction_times(struct nk_registry *registry, struct lsm_stats *lsm)
{
    for (size_t i = 0; i < 2 * LSM_LEVEL_COUNT; i++) {
        bool failed = i % 2 == 1;
        struct nk_histogram *histogram = &lsm->compaction_us[i / 2][failed];
        struct nk_metric metric = {
            .name = "lsm_compaction_duration_ms",
            .help = "Duration of compactions in milliseconds, by output level.",
            .labels = {{"level", level_names[i / 2]}, {"result", failed ? "error" : "success"}},
            .scale = NK_SCALE_US_AS_MS,
        };
        nk_histogram_init(histogram, compaction_bounds_us, NK_COUNT_OF(compaction_bounds_us));
        (void)nk_registry_add_histogram(registry, &metric, histogram);
    }
}

static void add_expiration_metrics(struct metrics *metrics, struct nk_registry *registry)
{
    nk_registry_gauge(registry, "kv_expiration_index_records",
                      "Number of records in the expiration indexes of the replicas hosted by this "
                      "process. Each write with a TTL adds one record.",
                      &metrics->expiration_records);
    struct nk_metric lag = {
        .name = "kv_expiration_lag_seconds",
        .help = "Time by which the oldest pending expiration is overdue in the shards that this "
                "process leads, in seconds. It is normally below one second.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_gauge(registry, &lag, &metrics->expiration_lag);
    nk_registry_counter(registry, "kv_expired_keys_total",
                        "Number of EXPIRE events recorded by the replicas hosted by this process.",
                        &metrics->expired_keys);
    nk_registry_counter(registry, "kv_expiration_sweeps_total",
                        "Number of log entries that this process has proposed to remove records "
                        "from an expiration index.",
                        &metrics->sweeps);
}

static void add_watch_metrics(struct metrics *metrics, struct nk_registry *registry)
{
    nk_registry_gauge(registry, "shardhost_watch_polls",
                      "Number of requests from gateways that are waiting for watch events.",
                      &metrics->watch_polls);
    nk_registry_gauge(
        registry, "shardhost_replicas",
        "Number of replicas on this node, including those that are being copied or deleted.",
        &metrics->replicas);
    nk_registry_gauge(registry, "shardhost_watch_history_bytes",
                      "Size in bytes of the events in the watch history. The limit is "
                      "watch.history_bytes.",
                      &metrics->watch_history_bytes);
    nk_registry_gauge(registry, "shardhost_watch_history_age_seconds",
                      "Age of the oldest event in the watch history, in seconds. Once the history "
                      "is full, a watch that is interrupted for less than half of this time can "
                      "resume.",
                      &metrics->watch_history_age);
    nk_registry_counter(registry, "shardhost_watch_history_misses_total",
                        "Number of times that a gateway requested events of a shard that were no "
                        "longer in the watch history.",
                        &metrics->watch_history_misses);
}

static void add_scan_metrics(struct metrics *metrics, struct nk_registry *registry,
                             struct lsm_stats *lsm)
{
    nk_registry_gauge(registry, "shardhost_scans",
                      "Number of scan requests that are waiting or being read.", &metrics->scans);
    nk_registry_counter(registry, "shardhost_scanned_records_total",
                        "Total number of records that scans have examined, including deleted, "
                        "expired and overwritten records.",
                        &metrics->scanned_records);
    nk_registry_counter(registry, "shardhost_scan_skipped_records_total",
                        "Total number of deleted, expired and overwritten records that scans have "
                        "skipped.",
                        &metrics->scan_skipped_records);
    nk_registry_counter(registry, "shardhost_scanned_shards_total",
                        "Total number of shards that scans have searched. A shard that is known to "
                        "have no key in the range of a page is not searched.",
                        &metrics->scanned_shards);
    nk_registry_gauge(registry, "shardhost_scan_snapshots",
                      "Number of snapshots that are retained for the later pages of scans and "
                      "of exported keyspaces. Several of these can share a snapshot.",
                      &metrics->scan_snapshots);
    nk_registry_gauge(registry, "shardhost_scan_snapshot_disk_bytes",
                      "Size of the obsolete tables that the snapshots of scans and exports retain.",
                      &metrics->scan_snapshot_disk_bytes);
    nk_registry_counter(registry, "shardhost_scan_snapshots_evicted_total",
                        "Total number of snapshots of scans that were released early because of a "
                        "limit. Their scans may already have finished.",
                        &metrics->evicted_scan_snapshots);
    nk_registry_counter(registry, "shardhost_scan_snapshots_lost_total",
                        "Total number of pages that were rejected with SNAPSHOT_LOST.",
                        &metrics->lost_scan_snapshots);
    nk_registry_counter(registry, "lsm_scan_compactions_total",
                        "Number of tables that were compacted because scans kept skipping "
                        "deleted, expired or overwritten records.",
                        &lsm->scan_compactions);
}

void metrics_open(struct metrics *metrics, struct nk_registry *registry, struct lsm_stats *lsm)
{
    add_expiration_metrics(metrics, registry);
    add_scan_metrics(metrics, registry, lsm);
    add_watch_metrics(metrics, registry);
    nk_registry_latency(
        registry, "raft_commit_ms",
        "Time from when a log entry is proposed until it is committed, in milliseconds.",
        &metrics->commit);
    nk_registry_latency(registry, "raft_apply_ms",
                        "Time taken to apply a batch of committed log entries, in milliseconds.",
                        &metrics->apply);
    nk_registry_latency(registry, "read_index_ms",
                        "Time taken to confirm the read index for a get request, in milliseconds.",
                        &metrics->read_index);
    nk_registry_latency(registry, "wal_fsync_ms",
                        "Time taken to write and sync a batch of Raft log records (a group "
                        "commit), in milliseconds.",
                        &metrics->sync);
    nk_registry_counter(registry, "raft_elections_total",
                        "Number of elections won by replicas hosted by this process.",
                        &metrics->elections);
    nk_registry_dropped_frames(registry, "invalid", &metrics->dropped_frames);
    nk_registry_counter(registry, "shardhost_dropped_replies_total",
                        "Number of responses dropped because the gateway was disconnected or was "
                        "not reading from its connection fast enough.",
                        &metrics->dropped_replies);
    nk_registry_counter(registry, "shardhost_withheld_replies_total",
                        "Total number of reads that a gateway had to repeat because it or the "
                        "shardhost had not reserved enough memory for the response.",
                        &metrics->withheld_replies);
    nk_registry_gauge(registry, "shardhost_reply_bytes",
                      "Size in bytes of the responses that are waiting to be sent to remote "
                      "gateways.",
                      &metrics->reply_bytes);
    nk_registry_counter(registry, "shardhost_peer_sent_bytes_total",
                        "Total number of bytes sent to other shardhosts.",
                        &metrics->peer_sent_bytes);
    nk_registry_counter(registry, "shardhost_peer_received_bytes_total",
                        "Total number of bytes received from other shardhosts.",
                        &metrics->peer_received_bytes);
    nk_registry_counter(registry, "shardhost_peer_losses_total",
                        "Number of times that the stream to a peer was reset because a frame was "
                        "lost or the peer restarted.",
                        &metrics->peer_losses);
    nk_registry_gauge(registry, "shardhost_peers_missing",
                      "Number of peers that are unreachable from this node.",
                      &metrics->missing_peers);
    struct nk_metric round_trip = {
        .name = "shardhost_peer_round_trip_seconds",
        .help = "Highest round-trip time to any reachable shardhost, in seconds. Temporary latency "
                "spikes are excluded.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_gauge(registry, &round_trip, &metrics->peer_round_trip);
    nk_registry_gauge(registry, "shardhost_peer_queued_bytes",
                      "Number of bytes queued for sending to other shardhosts.",
                      &metrics->peer_queued_bytes);
    nk_registry_dropped_frames(registry, "unadmitted", &metrics->unadmitted_frames);
    nk_registry_gauge(registry, "shardhost_store_fenced",
                      "Whether this node is excluded from replication because its data directory "
                      "was cloned or restored from an older copy (1 if so, 0 otherwise).",
                      &metrics->store_fenced);
    nk_registry_counter(registry, "shardhost_snapshot_received_bytes_total",
                        "Total number of snapshot bytes received from other shardhosts.",
                        &metrics->snapshot_received_bytes);
    nk_registry_counter(registry, "shardhost_snapshot_chunk_timeouts_total",
                        "Number of snapshot chunk requests that timed out and were retried.",
                        &metrics->snapshot_chunk_timeouts);
    nk_registry_counter(registry, "shardhost_snapshot_sent_bytes_total",
                        "Total number of snapshot bytes sent to other shardhosts.",
                        &metrics->snapshot_sent_bytes);
    nk_registry_counter(
        registry, "shardhost_scrubbed_bytes_total",
        "Total number of bytes in table files verified by the background checksum scan.",
        &metrics->scrubbed_bytes);
    nk_registry_counter(registry, "shardhost_digest_matches_total",
                        "Total number of comparisons in which another replica had the same digest.",
                        &metrics->digest_matches);
    nk_registry_counter(
        registry, "shardhost_digest_mismatches_total",
        "Total number of comparisons in which another replica had a different digest or different "
        "data.",
        &metrics->digest_mismatches);
    nk_registry_counter(registry, "shardhost_data_matches_total",
                        "Total number of comparisons in which another replica had the same data.",
                        &metrics->data_matches);
    nk_registry_counter(registry, "shardhost_compared_bytes_total",
                        "Total size of the records that were read to compare the data of replicas.",
                        &metrics->hashed_bytes);
    nk_registry_gauge(registry, "shardhost_comparison_age_seconds",
                      "Longest time since the data of a local replica was found to equal that of "
                      "all other replicas, or since the replica was opened.",
                      &metrics->comparison_age);
    nk_registry_gauge(
        registry, "shardhost_diverged_shards",
        "Number of local replicas that are being rebuilt because they have diverged, or whose "
        "shard has an unresolved divergence.",
        &metrics->diverged_shards);
    nk_registry_counter(
        registry, "shardhost_log_sent_bytes_total",
        "Total size in bytes of the entries sent to lagging followers from the on-disk Raft log.",
        &metrics->catchup_sent_bytes);
    nk_registry_counter(
        registry, "shardhost_log_read_bytes_total",
        "Total number of bytes read from the on-disk Raft log to catch up lagging followers.",
        &metrics->catchup_read_bytes);
    nk_registry_counter(registry, "shardhost_snapshots_installed_total",
                        "Number of snapshots installed by lagging or corrupt replicas.",
                        &metrics->installed_checkpoints);
    nk_registry_counter(registry, "shardhost_copies_declined_total",
                        "Number of times that this node declined a new replica because its disk "
                        "had too little space.",
                        &metrics->declined_copies);
    nk_registry_counter(registry, "shardhost_copies_released_total",
                        "Number of obsolete copies of shards that this node has deleted because a "
                        "repair needed their space.",
                        &metrics->released_copies);
    nk_registry_gauge(registry, "shardhost_retained_bytes",
                      "Total size in bytes of the applied log entries that are cached in memory "
                      "for lagging followers.",
                      &metrics->retained_bytes);
    nk_registry_gauge(registry, "shardhost_pending_requests",
                      "Number of requests awaiting a response.", &metrics->pending_requests);
    nk_registry_gauge(registry, "shardhost_quarantined_shards",
                      "Number of replicas that are quarantined because of corruption.",
                      &metrics->quarantined_shards);
    nk_registry_gauge(
        registry, "shardhost_pending_bytes",
        "Total size in bytes of pending requests and log entries that have not yet been applied.",
        &metrics->pending_bytes);
    nk_registry_gauge(registry, "shardhost_deferred_writes",
                      "Number of writes delayed by backpressure.", &metrics->deferred_writes);
    nk_registry_gauge(registry, "shardhost_disk_stalled",
                      "Whether a Raft log write or a table I/O operation has been blocked for "
                      "several seconds (1 if so, 0 otherwise).",
                      &metrics->disk_stalled);
    nk_registry_gauge(
        registry, "shardhost_leader_penalty",
        "Score that indicates how unsuitable this node is as a leader. Leadership moves to nodes "
        "with lower scores. Each slow peer adds 1, a saturated network adds 500, a slow Raft log "
        "or event loop adds 1000, a full disk adds 10000, and a stalled Raft log adds 100000.",
        &metrics->penalty);
    const struct nk_metric backoff = {
        .name = "shardhost_election_backoff_seconds",
        .help = "Time that this node currently adds to its election timeout, because a node that "
                "seemed to have failed responded again.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_gauge(registry, &backoff, &metrics->election_backoff_us);
    nk_registry_counter(registry, "shardhost_leader_evacuations_total",
                        "Number of leadership transfers started because this node was degraded or "
                        "was being drained of leaders.",
                        &metrics->leader_evacuations);
    nk_registry_gauge(registry, "disk_free_bytes",
                      "Free space in bytes on the file system that contains data_dir.",
                      &metrics->disk_free_bytes);
    nk_registry_gauge(registry, "shardhost_disk_pinned_bytes",
                      "Size in bytes of the obsolete files that background work retains.",
                      &metrics->disk_pinned_bytes);
    nk_registry_counter(registry, "shardhost_space_yields_total",
                        "Total number of times that background work was canceled to free space.",
                        &metrics->space_yields);
    nk_registry_counter(registry, "shardhost_space_waits_total",
                        "Total number of writes that waited for disk space to be reclaimed.",
                        &metrics->space_waits);
    nk_registry_counter(registry, "shardhost_tenant_waits_total",
                        "Total number of times that a request waited in the queue of its tenant.",
                        &metrics->tenant_waits);
    nk_registry_counter(
        registry, "shardhost_tenant_rejections_total",
        "Total number of requests rejected because the queues of the tenants were full.",
        &metrics->tenant_rejections);
    nk_registry_counter(
        registry, "shardhost_deletion_steps_total",
        "Total number of log entries proposed to continue large deletions in keyspaces.",
        &metrics->deletion_steps);
    nk_registry_counter(registry, "shardhost_inlining_steps_total",
                        "Total number of log entries proposed to add or remove the copies of "
                        "small values with which keyspaces are listed in key order.",
                        &metrics->inlining_steps);
    nk_registry_gauge(
        registry, "kv_keys_estimated",
        "Estimated number of keys in the replicas hosted by this process. The estimate may include "
        "overwritten and expired keys that compaction has not yet removed.",
        &metrics->keys);
    nk_registry_gauge(registry, "kv_data_bytes",
                      "Total size in bytes of the tables and memtables stored by this process. The "
                      "Raft log is not included.",
                      &metrics->data_bytes);
    nk_registry_gauge(registry, "kv_leader_keys_estimated",
                      "Estimated number of keys in the shards that this process leads, including "
                      "those of etcd keyspaces.",
                      &metrics->leader_keys);
    nk_registry_gauge(registry, "kv_leader_keyspaces",
                      "Number of etcd keyspaces in the shards that this process leads. The value "
                      "lags by up to a minute.",
                      &metrics->keyspaces);
    nk_registry_gauge(registry, "kv_leader_keyspaces_not_inlined",
                      "Number of etcd keyspaces in the shards that this process leads whose small "
                      "values are not all stored in key order, which makes their listings slower.",
                      &metrics->keyspaces_not_inlined);
    nk_registry_gauge(registry, "kv_leader_keyspace_bytes",
                      "Size of the etcd keyspaces in the shards that this process leads, including "
                      "their history. The value lags by up to a minute.",
                      &metrics->keyspace_bytes);
    nk_registry_gauge(registry, "kv_leader_lease_memory_bytes",
                      "Memory in bytes for the etcd leases in the shards that this process leads. "
                      "It is deducted from the block cache.",
                      &metrics->lease_bytes);
    nk_registry_gauge(
        registry, "kv_leader_data_bytes",
        "Total size in bytes of the tables and memtables in the shards that this process leads.",
        &metrics->leader_data_bytes);
    struct nk_metric window = {
        .name = "kv_idempotency_window_seconds",
        .help =
            "Default and maximum time for which a write with an idempotency key can be retried, "
            "in seconds. This is the cluster's current value of limits.idempotency_ttl_ms.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_gauge(registry, &window, &metrics->idempotency_window);
    nk_registry_gauge(registry, "kv_idempotency_records",
                      "Number of idempotency records in the replicas hosted by this process, "
                      "including expired records that compaction has not yet removed.",
                      &metrics->idempotency_records);
    nk_registry_gauge(
        registry, "kv_idempotency_bytes",
        "Approximate size in bytes of the idempotency records stored by this process. "
        "It is included in kv_data_bytes.",
        &metrics->idempotency_bytes);
    nk_registry_counter(registry, "lsm_block_cache_hits_total", "Number of block cache hits.",
                        &lsm->cache_hits);
    nk_registry_counter(registry, "lsm_block_cache_misses_total", "Number of block cache misses.",
                        &lsm->cache_misses);
    nk_registry_counter(registry, "lsm_block_cache_corrupt_blocks_total",
                        "Number of cached blocks that were evicted because they had changed in "
                        "memory.",
                        &lsm->cache_corrupt_blocks);
    nk_registry_gauge(registry, "lsm_block_cache_bytes",
                      "Current size of the block cache in bytes.", &lsm->cache_bytes);
    nk_registry_gauge(registry, "lsm_block_cache_capacity_bytes",
                      "Maximum size of the block cache in bytes.", &lsm->cache_capacity_bytes);
    nk_registry_gauge(registry, "lsm_key_filter_bytes",
                      "Size in bytes of the Bloom filters that gets use, in the tables that have "
                      "been written or read since the process started.",
                      &lsm->key_filter_bytes);
    nk_registry_gauge(registry, "lsm_prefix_filter_bytes",
                      "Size in bytes of the Bloom filters that scans use, in the tables that have "
                      "been written or read since the process started.",
                      &lsm->prefix_filter_bytes);
    nk_registry_gauge(registry, "lsm_index_bytes",
                      "Size in bytes on disk of the indexes of the tables that have been written "
                      "or read since the process started. The block cache holds them uncompressed.",
                      &lsm->index_bytes);
    nk_registry_counter(registry, "lsm_flushes_total", "Number of memtable flushes.",
                        &lsm->flushes);
    nk_registry_counter(registry, "lsm_flushed_bytes_total",
                        "Total number of bytes written to table files by memtable flushes.",
                        &lsm->flushed_bytes);
    nk_registry_counter(registry, "lsm_compactions_total", "Number of completed compactions.",
                        &lsm->compactions);
    nk_registry_counter(registry, "lsm_compacted_bytes_total",
                        "Total number of bytes written to table files by compactions.",
                        &lsm->compacted_bytes);
    nk_registry_gauge(registry, "lsm_compaction_debt_bytes",
                      "Estimated number of bytes that compactions must merge to bring every level "
                      "within its target size.",
                      &lsm->compaction_debt_bytes);
    struct nk_metric debt_time = {
        .name = "lsm_compaction_debt_seconds",
        .help = "Estimated time in seconds that compactions need to repay their debt. The longer "
                "it is, the more writes are throttled.",
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    (void)nk_registry_add_gauge(registry, &debt_time, &lsm->compaction_debt_us);
    nk_registry_counter(registry, "lsm_idle_compactions_total",
                        "Number of compactions that were started to reclaim space because the "
                        "disk was idle.",
                        &lsm->idle_compactions);
    nk_registry_gauge(registry, "lsm_replay_read_bytes",
                      "Estimated number of bytes that a restart would read from tables to replay "
                      "the unflushed deletes and conditional writes.",
                      &lsm->replay_read_bytes);
    add_compaction_times(registry, lsm);
}

void metrics_add_log(struct nk_registry *registry, struct raftlog_stats *log)
{
    nk_registry_counter(registry, "wal_records_total", "Number of records written to the Raft log.",
                        &log->records);
    nk_registry_counter(registry, "wal_bytes_total",
                        "Total number of bytes written to the Raft log.", &log->bytes);
    nk_registry_gauge(registry, "wal_segment_count", "Number of Raft log segments.",
                      &log->segments);
}

static struct nk_metric shard_metric(const char *name, const char *help, const char *id)
{
    struct nk_metric metric = {.name = name, .help = help, .labels = {{"shard_id", id}}};
    return metric;
}

void metrics_close(struct metrics *metrics)
{
    for (uint32_t i = 0; i < metrics->shard_count; i++) {
        nk_free(metrics->shards[i]);
    }
    nk_free(metrics->shards);
    metrics->shards = NULL;
    metrics->shard_count = 0;
}

static struct shard_metrics *register_shard_metrics(const struct nk_service_context *context,
                                                    uint32_t shard)
{
    struct shard_metrics *metrics = nk_alloc_zero(1, sizeof *metrics);
    struct nk_registry *registry = context->metrics;
    struct nk_series **series = metrics->series;
    char id[16];
    (void)snprintf(id, sizeof id, "%u", shard);
    bool is_data_shard = shard < context->config->cluster.total_shards;
    metrics->health = is_data_shard ? nk_health_row(context->health, shard) : &metrics->system;
    struct nk_metric metric =
        shard_metric("raft_commit_index", "Index of the last committed Raft log entry.", id);
    metric.labels[1] = (struct nk_metric_label){"node_id", context->config->node_id};
    *series++ = nk_registry_add_gauge(registry, &metric, &metrics->commit_index);
    metric = shard_metric("raft_term", "Current Raft term of this replica.", id);
    *series++ = nk_registry_add_gauge(registry, &metric, &metrics->term);
    metric = shard_metric(
        "raft_leader", "Whether this replica is the leader of its shard (1 if it is, 0 otherwise).",
        id);
    *series++ = nk_registry_add_gauge(registry, &metric, &metrics->leader);
    metric = shard_metric("raft_leader_changes_total",
                          "Number of leader changes seen by this replica.", id);
    *series++ = nk_registry_add_counter(registry, &metric, &metrics->leader_changes);
    metric = shard_metric("lsm_memtable_size_bytes",
                          "Total size of the shard's memtables in bytes.", id);
    *series++ = nk_registry_add_gauge(registry, &metric, &metrics->memtable_bytes);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        metric = shard_metric("lsm_sstable_count",
                              "Number of table files in each level of the shard's LSM tree.", id);
        metric.labels[1] = metric.labels[0];
        metric.labels[0] = (struct nk_metric_label){"level", level_names[i]};
        *series++ = nk_registry_add_gauge(registry, &metric, &metrics->table_count[i]);
    }
    return metrics;
}

static void set_series_visible(struct shard_metrics *metrics, bool visible)
{
    for (size_t i = 0; i < SERIES_COUNT; i++) {
        nk_series_show(metrics->series[i], visible);
    }
}

void metrics_shard_open(const struct nk_service_context *context, struct metrics *metrics,
                        uint32_t shard, struct shard_metrics **out_metrics)
{
    if (metrics->shards == NULL) {
        metrics->shard_count = context->config->cluster.total_shards + 1;
        metrics->shards = nk_alloc_zero(metrics->shard_count, sizeof(struct shard_metrics *));
    }
    if (metrics->shards[shard] == NULL) {
        metrics->shards[shard] = register_shard_metrics(context, shard);
    } else {
        set_series_visible(metrics->shards[shard], true);
    }
    *out_metrics = metrics->shards[shard];
}

void metrics_shard_close(struct shard_metrics **metrics)
{
    if (*metrics == NULL) {
        return;
    }
    set_series_visible(*metrics, false);
    atomic_store_explicit(&(*metrics)->health->status, NK_SHARD_UNUSED, memory_order_relaxed);
    atomic_store_explicit(&(*metrics)->health->is_leader, false, memory_order_relaxed);
    *metrics = NULL;
}

void metrics_shard_raft(struct shard_metrics *metrics, const struct raft_status *status)
{
    bool leads = status->role == RAFT_ROLE_LEADER;
    nk_gauge_set(&metrics->commit_index, (int64_t)status->commit);
    nk_gauge_set(&metrics->term, (int64_t)status->term);
    nk_gauge_set(&metrics->leader, leads);
    struct nk_health_row *row = metrics->health;
    atomic_store_explicit(&row->status, status->leader != 0 ? NK_SHARD_HEALTHY : NK_SHARD_DEGRADED,
                          memory_order_relaxed);
    atomic_store_explicit(&row->is_leader, leads, memory_order_relaxed);
    atomic_store_explicit(&row->raft_term, status->term, memory_order_relaxed);
    atomic_store_explicit(&row->commit_index, status->commit, memory_order_relaxed);
    atomic_store_explicit(&row->last_applied, status->applied, memory_order_relaxed);
}

void metrics_shard_warm(const struct shard_metrics *metrics, unsigned depth)
{
    if (depth == 0) {
        nk_warm(metrics, offsetof(struct shard_metrics, memtable_bytes));
    } else if (depth == 1) {
        nk_warm(metrics->health, sizeof *metrics->health);
    }
}

void metrics_shard_tree(struct shard_metrics *metrics, const struct lsm_shape *shape)
{
    nk_gauge_set(&metrics->memtable_bytes, (int64_t)shape->memtable_bytes);
    atomic_store_explicit(&metrics->health->data_bytes, shape->table_bytes + shape->memtable_bytes,
                          memory_order_relaxed);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        nk_gauge_set(&metrics->table_count[i], (int64_t)shape->levels[i].table_count);
    }
}

void metrics_shard_elected(struct shard_metrics *metrics)
{
    nk_counter_add(&metrics->leader_changes, 1);
}

void metrics_shard_quarantined(struct shard_metrics *metrics)
{
    nk_gauge_set(&metrics->leader, 0);
    atomic_store_explicit(&metrics->health->status, NK_SHARD_UNAVAILABLE, memory_order_relaxed);
    atomic_store_explicit(&metrics->health->is_leader, false, memory_order_relaxed);
}
