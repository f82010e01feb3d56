#pragma once

/* The shardhost's metrics. Their names and labels are a public interface, documented in
 * deploy/docs/reference/metrics.md. Each module updates its own fields, and other threads may read
 * them until the role is closed. */

#include "common/service/service.h"
#include "services/shardhost/engine/lsm/lsm.h"
#include "services/shardhost/engine/raft/raft.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

struct shard_metrics;

struct metrics {
    /* Indexed by shard ID. An element is NULL if the replica has never been written. */
    struct shard_metrics **shards;
    uint32_t shard_count;
    struct nk_counter elections;
    struct nk_counter dropped_frames;
    struct nk_counter dropped_replies;
    struct nk_counter withheld_replies;
    struct nk_gauge reply_bytes;
    struct nk_counter peer_sent_bytes;
    struct nk_counter peer_received_bytes;
    struct nk_counter peer_losses;
    struct nk_gauge missing_peers;
    struct nk_gauge peer_round_trip;
    struct nk_gauge peer_queued_bytes;
    struct nk_counter unadmitted_frames;
    struct nk_gauge store_fenced;
    struct nk_counter snapshot_received_bytes;
    struct nk_counter snapshot_chunk_timeouts;

    /* The bytes of local checkpoints that were sent to other hosts. */
    struct nk_counter snapshot_sent_bytes;
    struct nk_counter scrubbed_bytes;
    struct nk_counter catchup_sent_bytes;
    struct nk_counter catchup_read_bytes;
    struct nk_counter installed_checkpoints;
    struct nk_counter declined_copies;
    struct nk_counter released_copies;
    struct nk_gauge retained_bytes;
    struct nk_gauge disk_free_bytes;
    struct nk_gauge disk_pinned_bytes;
    struct nk_counter space_yields;
    struct nk_counter space_waits;
    struct nk_counter tenant_waits;
    struct nk_counter tenant_rejections;
    struct nk_counter deletion_steps;
    struct nk_counter inlining_steps;
    struct nk_gauge keyspaces_not_inlined;
    struct nk_gauge disk_stalled;
    struct nk_gauge penalty;
    struct nk_gauge election_backoff_us;
    struct nk_counter leader_evacuations;

    /* The estimated number of keys. */
    struct nk_gauge keys;
    struct nk_gauge data_bytes;

    /* The number and the size of the keyspaces in the shards that this host leads. */
    struct nk_gauge keyspaces;
    struct nk_gauge keyspace_bytes;

    /* The memory of the tables of leases. */
    struct nk_gauge lease_bytes;

    /* The part of `keys` and `data_bytes` that belongs to the data shards that this host leads. */
    struct nk_gauge idempotency_window;
    struct nk_gauge idempotency_records;
    struct nk_gauge idempotency_bytes;
    struct nk_gauge leader_keys;
    struct nk_gauge leader_data_bytes;
    struct nk_gauge pending_requests;
    struct nk_gauge pending_bytes;
    struct nk_gauge deferred_writes;
    struct nk_gauge scans;
    struct nk_counter scanned_records;
    struct nk_counter scan_skipped_records;
    struct nk_counter scanned_shards;
    struct nk_gauge scan_snapshots;
    struct nk_gauge scan_snapshot_disk_bytes;
    struct nk_counter evicted_scan_snapshots;
    struct nk_counter lost_scan_snapshots;
    struct nk_gauge quarantined_shards;
    struct nk_gauge diverged_shards;
    struct nk_counter hashed_bytes;
    struct nk_counter data_matches;
    struct nk_gauge comparison_age;
    struct nk_counter digest_matches;
    struct nk_counter digest_mismatches;
    struct nk_gauge expiration_records;
    struct nk_gauge expiration_lag;
    struct nk_counter expired_keys;
    struct nk_counter sweeps;
    struct nk_gauge watch_polls;
    struct nk_gauge watch_history_bytes;
    struct nk_gauge replicas;
    struct nk_gauge watch_history_age;
    struct nk_counter watch_history_misses;
    struct nk_histogram commit;
    struct nk_histogram apply;
    struct nk_histogram read_index;
    struct nk_histogram sync;
};

void metrics_open(struct metrics *metrics, struct nk_registry *registry, struct lsm_stats *lsm);

/* Registers the metrics of the Raft log. Call it after the log has been opened. */
void metrics_add_log(struct nk_registry *registry, struct raftlog_stats *log);

/* Frees the metrics. The registry must not be rendered afterward. */
void metrics_close(struct metrics *metrics);

/* Registers a shard's metrics and its row in /health. They are exported while the host has a
 * replica of the shard that has been written to. Their memory is retained until metrics_close,
 * because the metrics registry points to it. metrics_shard_close does nothing if *metrics is
 * NULL. */
void metrics_shard_open(const struct nk_service_context *context, struct metrics *metrics,
                        uint32_t shard, struct shard_metrics **out_metrics);
void metrics_shard_close(struct shard_metrics **metrics);

void metrics_shard_raft(struct shard_metrics *metrics, const struct raft_status *status);
void metrics_shard_tree(struct shard_metrics *metrics, const struct lsm_shape *shape);

/* Warms the memory that metrics_shard_raft writes (common/base/warm.h). */
void metrics_shard_warm(const struct shard_metrics *metrics, unsigned depth);
void metrics_shard_elected(struct shard_metrics *metrics);
void metrics_shard_quarantined(struct shard_metrics *metrics);
