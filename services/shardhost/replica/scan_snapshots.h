#pragma once

/* Retains the snapshots of scans and of the exports of keyspaces between their pages (README.md,
 * "Scans from one snapshot").
 *
 * A snapshot is released when it has been idle for SCAN_SNAPSHOT_IDLE_US, when its replica stops
 * serving or its data is replaced, when the snapshots together exceed a limit, and when the disk
 * needs the space of its obsolete tables. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

#define SCAN_SNAPSHOT_IDLE_US (30 * NK_US_PER_SEC)

/* Scans share a snapshot unless they differ in their user or shard, or a flush or compaction has
 * happened between them. The limit therefore does not restrict the number or the rate of scans. */
#define SCAN_SNAPSHOTS_MAX    ((size_t)4096)

/* The state that all pages of a scan read. It is stored in page tokens, so a client can forge any
 * value. */
struct scan_point {
    /* The ID of the retained snapshot, or 0 if the replica could not retain it. */
    uint64_t id;

    /* The last log entry that the scan sees. */
    uint64_t index;

    /* The values of `reader.time_ms` and `now_ms` in struct kv_scan_source. */
    uint64_t applied_ms;
    uint64_t now_ms;
};

void scan_snapshots_open(struct host *host);

/* Frees the module. All replicas must have been freed. */
void scan_snapshots_close(struct host *host);

/* Retains the snapshot that `source` has read for `user`, and returns its point. The caller must
 * have called lsm_snapshot_retain for the source's reader, and still has to release it. */
struct scan_point scan_snapshots_retain(struct replica *replica, uint64_t user,
                                        const struct kv_scan_source *source);

/* Returns a snapshot at `point`, which the caller must release, and restarts the idle time. Returns
 * NULL unless the replica retains that point for `user`. */
struct lsm_snapshot *scan_snapshots_acquire(struct replica *replica, uint64_t user,
                                            struct scan_point point);

/* Notes that a scan has read its last page. The snapshot remains, because the page may be retried,
 * but it is evicted early unless another scan continues. */
void scan_snapshots_finish(struct replica *replica, struct scan_point point);

/* Releases all snapshots of a replica. Pages that are being read are not affected. */
void scan_snapshots_release(struct replica *replica);

/* Notes that background work may have replaced memtables or tables of the replica. */
void scan_snapshots_invalidate_usage(struct replica *replica);

/* Evicts one snapshot that pins obsolete tables. Returns false if there is none. */
bool scan_snapshots_yield(struct host *host);

/* Releases idle snapshots and enforces the limits. Returns the deadline for the next call. */
uint64_t scan_snapshots_tick(struct host *host);
