#include "services/shardhost/maintenance/log_truncation.h"

#include "common/base/assert.h"
#include "common/placement/placement.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/replica/commit_records.h"
#include "services/shardhost/replica/replica.h"
#include "common/base/alloc.h"

/* The size limit of the log, and the amount of log growth over which the flushes of all shards are
 * spread. They differ by one because only a closed segment causes flushes. */
#define SEGMENTS_MAX          4
#define ROUND_SEGMENTS        (SEGMENTS_MAX - 1)

#define RECYCLED_MAX          2
#define CHECK_US              (60 * NK_US_PER_SEC)

/* The check interval while the disk is nearly full. */
#define CHECK_FULL_US         (5 * NK_US_PER_SEC)

/* The log is considered idle if less than a tenth of its size was written during a check
 * interval. */
#define QUIET_SHARE           10

/* The interval between the flushes of an idle log, which may still be serving a light load. */
#define IDLE_FLUSH_US         (50 * NK_US_PER_MS)

/* The active segment is closed early if its size is at least CLOSE_BYTES and at least an eighth of
 * the total table size. */
#define CLOSE_BYTES           ((uint64_t)(16 * NK_MIB))
#define CLOSE_SHARE           8
#define CLOSE_BYTES_FULL      ((uint64_t)NK_MIB)

/* The log may use half of the free space above the reserve or an eighth of the reserve, whichever
 * is larger. */
#define LOG_SHARE             2
#define LOG_RESERVE_SHARE     8

/* Segments are recycled only if the disk has space for this many more. */
#define RECYCLE_FREE_SEGMENTS 16
#define RETAIN_US             (60 * NK_US_PER_SEC)
#define RETAIN_DISK_SHARE     10

/* A replay is repeated instead of avoided by flushes if it reads less than this share of a
 * segment. */
#define CHEAP_REPLAY_SHARE    2

/* The maximum number of flushes requested per tick. */
#define FLUSH_REQUESTS_MAX    16

struct log_truncation {
    /* The time of the last growth check, and the bytes written to the log until then. */
    uint64_t checked_us;
    uint64_t checked_bytes;

    /* The value last passed to raftlog_set_recycled_max. */
    uint32_t recycled_max;

    /* Until this time, segments are retained for members that are offline. */
    uint64_t retain_us;

    /* Whether memtables are being flushed until no memtable pins a closed segment. */
    bool flushing;

    /* Whether the log that was found at startup has been replayed. */
    bool replayed;

    /* The time of the next flush of an idle log, or UINT64_MAX if no such flush is scheduled. */
    uint64_t idle_flush_us;
};

/* ---- Flushes ---- */

/* The log retains the records of a quarantined shard. */
static bool is_quarantined(void *ctx, uint32_t shard)
{
    const struct host *host = ctx;
    return !replica_applies_entries(host->by_shard[shard]);
}

static bool is_quarantined_or_flushing(void *ctx, uint32_t shard)
{
    const struct host *host = ctx;
    return is_quarantined(ctx, shard) || lsm_flush_pending(host->by_shard[shard]->db);
}

/* Releases the applied entries of a replica that has never been written to, and therefore needs no
 * flush. Returns the index of the last released entry, or 0 if the replica has to be flushed
 * instead. */
static uint64_t release_never_written(struct replica *replica)
{
    if (replica_is_written(replica)) {
        return 0;
    }
    struct lsm_sequence applied = replica_applied(replica);
    raftlog_release_never_written(replica->host->log, replica->shard_id, applied.index,
                                  applied.term);
    return applied.index;
}

/* Requests a flush of the memtable that pins the oldest closed segment. If the segment is pinned by
 * a replica that has never been written to, that replica's entries are released without a flush and
 * the search continues. Ignores shards for which `skip` is true. Returns false if no other shard
 * pins a closed segment. */
static bool flush_oldest(struct host *host, bool (*skip)(void *ctx, uint32_t replica))
{
    uint32_t id;
    uint64_t index;
    uint64_t released;
    struct replica *replica;
    do {
        if (!raftlog_oldest_holder(host->log, skip, host, &id, &index)) {
            return false;
        }
        replica = host->by_shard[id];
        NK_ASSERT(replica != NULL);
        released = release_never_written(replica);
    } while (released >= index);
    if (released > 0) {
        /* The remaining entries have not been applied yet. */
        return true;
    }
    struct lsm_sequence durable = lsm_durable(replica->db);
    if (durable.index >= index) {
        raftlog_release(host->log, id, durable.index, durable.term);
    } else if (!lsm_flush_pending(replica->db)) {
        lsm_request_flush(replica->db);
    }
    return true;
}

/* Returns the free space above the reserve. */
static uint64_t bytes_above_reserve(const struct disk *disk)
{
    return disk->free_bytes - nk_min_u64(disk->reserve_bytes, disk->free_bytes);
}

/* Returns the size of the log, excluding the segments retained for offline members. */
static uint64_t needed_bytes(const struct host *host)
{
    size_t segments;
    return raftlog_bytes(host->log) - raftlog_retained(host->log, &segments);
}

static int64_t needed_segments(const struct host *host)
{
    size_t retained;
    (void)raftlog_retained(host->log, &retained);
    return nk_gauge_get(&raftlog_stats(host->log)->segments) - (int64_t)retained;
}

/* Flushes memtables when the log grows too large for the free space. The log may use only half of
 * the space, because a flush writes its table before it frees any segment. */
static void limit_log_to_free_space(struct host *host)
{
    uint64_t min_bytes = nk_min_u64(host->disk.reserve_bytes / LOG_RESERVE_SHARE, CLOSE_BYTES);
    min_bytes = nk_max_u64(min_bytes, CLOSE_BYTES_FULL);
    if (needed_bytes(host) > nk_max_u64(bytes_above_reserve(&host->disk) / LOG_SHARE, min_bytes)) {
        if (raftlog_newest_bytes(host->log) >= min_bytes) {
            raftlog_close_segment(host->log);
        }
        log_truncation_request_flush(host);
    }
}

/* Returns whether the next flush must start now, so that evenly spaced flushes keep the log within
 * its limit. The segments are also counted, because a segment can be closed before it is full. */
static bool is_paced_flush_due(const struct host *host)
{
    uint64_t segment_bytes = host->config->raft.segment_bytes;
    return needed_segments(host) > SEGMENTS_MAX ||
           raftlog_projected_bytes(host->log, ROUND_SEGMENTS * segment_bytes) >
               SEGMENTS_MAX * segment_bytes;
}

/* Requests the next flush of an idle log if it is due. Returns the time of the following flush. */
static uint64_t flush_idle_log(struct host *host)
{
    struct log_truncation *truncation = host->log_truncation;
    if (host->tick_us >= truncation->idle_flush_us) {
        bool pinned = flush_oldest(host, is_quarantined_or_flushing);
        truncation->idle_flush_us = pinned ? host->tick_us + IDLE_FLUSH_US : UINT64_MAX;
    }
    return truncation->idle_flush_us;
}

bool log_truncation_avoid_replay(struct host *host)
{
    struct nk_gauge *table_reads = &lsm_engine_stats(host->engine)->replay_read_bytes;
    uint64_t replay_bytes = needed_bytes(host) + (uint64_t)nk_gauge_get(table_reads);
    if (replay_bytes < host->config->raft.segment_bytes / CHEAP_REPLAY_SHARE || host->disk.full ||
        disk_stalled(&host->disk)) {
        return false;
    }

    /* The next segment must not be a recycled one, because a start reads the newest file to its
     * end. */
    host->log_truncation->recycled_max = 0;
    raftlog_set_recycled_max(host->log, 0);
    raftlog_close_segment(host->log);
    log_truncation_request_flush(host);
    return true;
}

uint64_t log_truncation_tick(struct host *host)
{
    if (!host->log_truncation->replayed && readiness_was_ready(host)) {
        host->log_truncation->replayed = true;
        (void)log_truncation_avoid_replay(host);
    }
    if (!host->log_truncation->flushing) {
        limit_log_to_free_space(host);
    }
    if (host->log_truncation->flushing &&
        host->disk.free_bytes < 2 * host->disk.usage.flush_bytes) {
        /* Flush one memtable at a time, because concurrent flushes could fill the disk before they
         * free a segment. */
        host->log_truncation->flushing = flush_oldest(host, is_quarantined);
    } else if (host->log_truncation->flushing) {
        size_t count = 0;
        while (count < FLUSH_REQUESTS_MAX && flush_oldest(host, is_quarantined_or_flushing)) {
            count++;
        }
        host->log_truncation->flushing = count > 0;
    } else if (is_paced_flush_due(host)) {
        (void)flush_oldest(host, is_quarantined);
    }
    return flush_idle_log(host);
}

uint64_t log_truncation_reclaimable_bytes(const struct host *host, uint64_t memtable_bytes)
{
    /* An active segment below CLOSE_BYTES_FULL is not closed. */
    uint64_t remaining_bytes =
        memtable_bytes + nk_min_u64(raftlog_newest_bytes(host->log), CLOSE_BYTES_FULL);
    uint64_t log_bytes = raftlog_bytes(host->log);
    return log_bytes - nk_min_u64(remaining_bytes, log_bytes);
}

static bool is_applying(void *ctx, uint32_t shard)
{
    return !is_quarantined(ctx, shard);
}

uint64_t log_truncation_held_bytes(struct host *host)
{
    return host->totals.quarantined_count > 0 ? raftlog_held_bytes(host->log, is_applying, host)
                                              : 0;
}

/* ---- Periodic checks ---- */

/* Adjusts the maximum number of recycled segments. The limit rises immediately with the load, but
 * falls only at the end of an interval or when space is low. */
static void update_recycling(struct host *host, uint64_t written, bool interval_elapsed)
{
    struct log_truncation *truncation = host->log_truncation;
    uint64_t segments = written / (host->config->raft.segment_bytes / 2);
    bool space_is_low =
        bytes_above_reserve(&host->disk) / RECYCLE_FREE_SEGMENTS < host->config->raft.segment_bytes;
    uint32_t count =
        space_is_low || host->stopping ? 0 : (uint32_t)nk_min_u64(segments, RECYCLED_MAX);
    if (count > truncation->recycled_max || interval_elapsed || space_is_low) {
        truncation->recycled_max = count;
        raftlog_set_recycled_max(host->log, count);
    }
}

static bool has_offline_member(const struct host *host, const struct replica *replica)
{
    const struct raft_configuration *members =
        replica->raft != NULL ? raft_current_configuration(replica->raft) : NULL;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        uint64_t store = members->members[i].store;
        if (store != host->identity.store && !peers_is_reachable(host->peers, store)) {
            return true;
        }
    }
    return false;
}

/* Returns whether this host is sending the snapshot of a large shard. The writes during such a
 * transfer may exceed the entry cache, and the follower would then need another snapshot. */
static bool is_sending_large_snapshot(const struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_SNAPSHOT) {
        if (replica->source.checkpoint != NULL && copy_grace_us(replica_size_bytes(replica)) > 0) {
            return true;
        }
    }
    return false;
}

/* Returns whether any member is offline, is catching up from this host's log, or will do so after a
 * snapshot. */
static bool is_log_awaited(const struct host *host)
{
    bool awaited = !work_queue_is_empty(host, WORK_CATCHUP) || is_sending_large_snapshot(host);
    if (peers_unreachable_count(host->peers) == 0) {
        return awaited;
    }
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (has_offline_member(host, replica)) {
            return true;
        }
    }
    return awaited;
}

void log_truncation_update_retention(struct host *host, uint64_t now_us)
{
    if (is_log_awaited(host)) {
        host->log_truncation->retain_us = now_us + RETAIN_US;
    }
    bool retains =
        now_us < host->log_truncation->retain_us && !disk_needs_pinned_space(&host->disk);
    uint64_t max_bytes = nk_min_u64(host->config->raft.retained_log_bytes,
                                    host->disk.total_bytes / RETAIN_DISK_SHARE);
    raftlog_set_retained_max(host->log, retains ? max_bytes : 0);
}

uint64_t log_truncation_pinned_bytes(const struct host *host)
{
    size_t segments;
    return nk_min_u64(raftlog_retained(host->log, &segments), raftlog_retained_max(host->log));
}

bool log_truncation_yield(struct host *host)
{
    bool pins_segments = log_truncation_pinned_bytes(host) > 0;
    raftlog_set_retained_max(host->log, 0);
    return pins_segments;
}

void log_truncation_checkpoint(struct host *host)
{
    const char *message;
    if (!host->disk.full && !disk_stalled(&host->disk) &&
        group_commit_check_writable(host->group_commit, &message) == NK_OK) {
        commit_records_stage(host);
        raftlog_stage_checkpoint(host->log);
    }
}

void log_truncation_check(struct host *host, uint64_t now_us)
{
    struct log_truncation *truncation = host->log_truncation;
    log_truncation_update_retention(host, now_us);
    if (raftlog_checkpoint_is_outdated(host->log) && !host->stopping) {
        log_truncation_checkpoint(host);
    }
    struct raftlog_stats *stats = raftlog_stats(host->log);
    bool full = host->disk.nearly_full;
    bool elapsed = now_us - truncation->checked_us >= (full ? CHECK_FULL_US : CHECK_US);
    uint64_t written = nk_counter_get(&stats->bytes) - truncation->checked_bytes;
    update_recycling(host, written, elapsed);
    if (!elapsed) {
        return;
    }
    truncation->checked_us = now_us;
    truncation->checked_bytes += written;
    truncation->idle_flush_us = UINT64_MAX;
    uint64_t newest_bytes = raftlog_newest_bytes(host->log);
    if (!full && written > needed_bytes(host) / QUIET_SHARE) {
        return;
    }
    uint64_t table_bytes = lsm_engine_space(host->engine).table_bytes;
    if (newest_bytes >=
        (full ? CLOSE_BYTES_FULL : nk_max_u64(CLOSE_BYTES, table_bytes / CLOSE_SHARE))) {
        raftlog_close_segment(host->log);
    }
    if (full) {
        log_truncation_request_flush(host);
    } else {
        truncation->idle_flush_us = now_us;
    }
}

void log_truncation_open(struct host *host)
{
    host->log_truncation = nk_alloc_zero(1, sizeof *host->log_truncation);
    host->log_truncation->checked_us = host_now_us(host);
    host->log_truncation->idle_flush_us = UINT64_MAX;
}

void log_truncation_close(struct host *host)
{
    nk_free(host->log_truncation);
    host->log_truncation = NULL;
}

void log_truncation_request_flush(struct host *host)
{
    host->log_truncation->flushing = true;
}
