#pragma once

/* The counters of the role; names and labels are promised in deploy/README.md.  Each module adds to
 * the fields that it feeds; other threads read them until the role ends. */

#include "common/service/service.h"
#include "services/shardhost/lsm/lsm.h"
#include "services/shardhost/raft/raft.h"
#include "services/shardhost/raftlog/raftlog.h"

struct shard_metrics;

struct metrics {
    struct shard_metrics **shards; /* by id; NULL: never written */
    uint32_t shard_count;
    struct nk_counter elections;
    struct nk_counter dropped_frames;
    struct nk_counter dropped_replies;
    struct nk_counter peer_sent_bytes;
    struct nk_counter peer_received_bytes;
    struct nk_counter peer_losses;
    struct nk_gauge missing_peers;
    struct nk_gauge peer_round_trip;
    struct nk_gauge peer_queued_bytes;
    struct nk_counter unadmitted_frames;
    struct nk_gauge store_fenced;
    struct nk_counter pulled_bytes;
    struct nk_counter snapshot_chunk_timeouts;
    struct nk_counter served_bytes; /* the same, of checkpoints that are here */
    struct nk_counter scrubbed_bytes;
    struct nk_counter fed_bytes;
    struct nk_counter feed_read_bytes;
    struct nk_counter installed_checkpoints;
    struct nk_gauge retained_bytes;
    struct nk_gauge disk_free_bytes;
    struct nk_gauge disk_stalled;
    struct nk_gauge penalty;
    struct nk_counter handed_over;
    struct nk_gauge keys; /* estimated */
    struct nk_gauge data_bytes;
    struct nk_gauge pending_requests;
    struct nk_gauge pending_bytes;
    struct nk_gauge deferred_writes;
    struct nk_gauge quarantined_shards;
    struct nk_histogram commit;
    struct nk_histogram apply;
    struct nk_histogram read_index;
    struct nk_histogram sync;
};

void metrics_open(struct metrics *metrics, struct nk_registry *registry, struct lsm_stats *lsm);

/* The numbers of the raft log, once it is open. */
void metrics_add_log(struct nk_registry *registry, struct raftlog_stats *log);

void metrics_close(struct metrics *metrics); /* they are not rendered any more */

/* The series of one shard, and its row in /health.  They are shown while there is a written
 * replica. The memory stays until metrics_close, because the registry points to it. Closing NULL is
 * a no-op. */
void metrics_shard_open(const struct nk_service_context *context, struct metrics *metrics,
                        uint32_t shard, struct shard_metrics **out_metrics);
void metrics_shard_close(struct shard_metrics **metrics);

void metrics_shard_raft(struct shard_metrics *metrics, const struct raft_status *status);
void metrics_shard_tree(struct shard_metrics *metrics, const struct lsm_shape *shape);
void metrics_shard_elected(struct shard_metrics *metrics);
void metrics_shard_quarantined(struct shard_metrics *metrics);
