#pragma once

/* Monitors the disk for stalls, and keeps the account of its space (README.md, "Disk space").
 *
 * After a write has failed for lack of space, only a successful write of the same kind clears the
 * condition, because a smaller write may succeed while the disk is still full. All functions must
 * be called on the event loop thread. */

#include "common/base/units.h"
#include "services/shardhost/store/disk_stall.h"
#include "services/shardhost/metrics/metrics.h"
#include "services/shardhost/store/condition.h"
#include "services/shardhost/store/job_counter.h"
#include "services/shardhost/store/sync_latency.h"

/* The ability of a disk to accept writes (disk_pressure.h), from best to worst. The values are sent
 * in heartbeats and must not change. */
enum disk_state {
    /* The disk accepts all writes. */
    DISK_AVAILABLE = 0,
    /* The disk is full. The host still accepts deletes, as well as puts that the leader has
     * accepted because a quorum has space. */
    DISK_FULL = 1,
    /* Half of the reserved space is used. The host receives entries only if there is no quorum
     * without it. */
    DISK_CRITICAL = 2,
    /* The last group commit failed for lack of space. */
    DISK_EXHAUSTED = 3,
    /* The current group commit has been running for a second. Only disk_reported_state returns this
     * value. */
    DISK_UNRESPONSIVE = 4,
};

/* The space that the shardhost uses or has promised. */
struct disk_usage {
    /* The size of the replicas' tables and memtables, and of the memtables alone. */
    uint64_t data_bytes;
    uint64_t flush_bytes;

    /* The size of the files that contain no further data. These are the log segments and tables
     * that flushes and compactions have replaced or are about to replace. */
    uint64_t obsolete_bytes;

    /* The part of `obsolete_bytes` that background work retains, and the part of that which is log
     * that stopped replicas hold. That log cannot yield. */
    uint64_t pinned_bytes;
    uint64_t held_log_bytes;

    /* An upper bound on the data whose dead records the engine cannot see yet. */
    uint64_t uninspected_bytes;

    /* The size of the unfinished snapshots, and the space that remains reserved for copies and for
     * the events of large deletions. */
    uint64_t fetched_bytes;
    uint64_t reserved_bytes;

    /* The part of `reserved_bytes` that writes must leave free. Deletions need it because they
     * cannot be canceled, and stopped replicas because their log cannot be dropped until they have
     * been repaired. */
    uint64_t repair_bytes;

    /* The space that the largest tenant must leave free, so that dead records must not take it. */
    uint64_t tenant_margin_bytes;

    /* The amount by which the spare space falls short of that margin. */
    uint64_t missing_margin_bytes;

    /* Set if a snapshot or a repair is waiting for space. */
    bool copy_is_blocked;
};

/* A lack of space for the reserve or for the margin of the tenants. Puts wait while the space may
 * be reclaimed, and fail once the shortage is lasting. All fields are 0 if there is no shortage. */
struct disk_shortage {
    /* The monotonic time at which the shortage began, and the time by which flushes, compactions or
     * background work must have freed some space. */
    uint64_t since_us;
    uint64_t deadline_us;

    /* The size below which the data must fall to postpone the deadline. */
    uint64_t low_data_bytes;

    /* Set if the dead records do not cover the shortage, or if the deadline has passed. */
    bool is_lasting;
};

/* Other modules may read the fields, but only disk.c writes them. */
struct disk {
    const struct nk_service_context *context;
    struct metrics *metrics;

    /* Wraps the file system of the LSM trees. */
    struct disk_stall *stall;
    struct lsm_engine *engine;

    /* The host's job count, which includes space_job. A graceful shutdown waits for it to reach
     * zero. */
    struct job_counter *jobs;

    /* Measures the free space. It is repeated if a measurement is requested while it is running. */
    struct nk_job space_job;
    bool space_job_running;
    bool space_job_repeats;

    /* The results of space_job. */
    enum nk_err space_err;
    uint64_t space_free_bytes;
    uint64_t space_total_bytes;

    /* The free and total space at the last measurement. */
    uint64_t free_bytes;
    uint64_t total_bytes;

    /* The bytes that group commits have written since the last measurement, and the size of the
     * data when that measurement started. */
    uint64_t unmeasured_bytes;
    uint64_t measured_data_bytes;

    /* The effective reserve. It is disk.reserve_bytes, or a quarter of the disk if that setting
     * exceeds half of the disk. The minimum is 64 MiB, or an eighth of a small disk. */
    uint64_t reserve_bytes;

    struct disk_usage usage;

    /* The highest value of `usage.obsolete_bytes` since the running measurement started. */
    uint64_t obsolete_peak_bytes;

    /* The space that would have been free above the reserve without the obsolete files, and the
     * size of the unfinished snapshots, at the last measurement. */
    int64_t headroom_bytes;
    uint64_t fetched_bytes;

    /* A lower bound on the size of the files that have been pinned since the last measurement. */
    uint64_t pinned_bytes;

    /* The space that was used neither by replicas and unfinished snapshots nor by obsolete files
     * at the last measurement. It includes the files of other programs. */
    uint64_t other_bytes;

    struct disk_shortage reserve_shortage;
    struct disk_shortage margin_shortage;

    /* Set if puts are rejected because of `reserve_shortage`, `log_full` or `trees_full`. */
    bool full;

    /* Set if the last group commit failed for lack of space. */
    bool log_full;

    /* The number of shards whose last flush or compaction failed for lack of space. */
    size_t trees_full;

    /* Set if the disk is full or close to the reserve. The log is then kept small. */
    bool nearly_full;

    /* The buffer that disk_full_message returns. */
    char full_message[128];

    /* The mean duration of recent group commits. */
    uint64_t commit_mean_us;

    /* When the current group commit started, or 0 if no group commit is running. */
    uint64_t commit_since_us;

    /* Active while group commits are slow enough to endanger leases. */
    struct condition slow_log;

    /* group_commit.c adds the samples, and evacuation.c compares them with those of the peers. */
    struct sync_latency sync_latency;

    /* Active while the log accepts no writes, because of disk_log_is_slow or `log_full`. */
    struct condition unwritable_log;

    /* Active if the disk is full or was full recently. */
    struct condition fullness;

    /* The start times of the stalled calls, or 0 if no call is stalled. */
    uint64_t log_stalled_us;
    uint64_t trees_stalled_us;

    /* When a resource shortage was last logged, or 0. */
    uint64_t shortage_logged_us;
};

static inline bool disk_stalled(const struct disk *disk)
{
    return disk->log_stalled_us != 0 || disk->trees_stalled_us != 0;
}

/* Returns whether the log is slow, either in absolute terms or relative to the other hosts. */
static inline bool disk_is_slow(const struct disk *disk)
{
    return condition_is_active(&disk->slow_log) ||
           condition_is_active(&disk->sync_latency.slower_than_peers);
}

/* Returns whether the disk lacks space only until dead records and obsolete files are gone.
 * disk_state then restricts writes as for a full disk, but the disk is not reported as full. */
static inline bool disk_is_reclaiming(const struct disk *disk)
{
    return disk->reserve_shortage.deadline_us != 0 && !disk->full;
}

enum disk_state disk_state(const struct disk *disk);

/* Returns whether background work must release the files that it pins, because puts or copies
 * need their space. Newly pinned files count from the next measurement on, but released files and
 * reservations take effect immediately. */
bool disk_needs_pinned_space(const struct disk *disk);

/* Returns the size of the data at which the disk is full, or INT64_MAX if the disk has not been
 * measured. */
uint64_t disk_data_max_bytes(const struct disk *disk);

/* Returns the space above the reserve that copies normally leave free for writes. */
uint64_t disk_margin_bytes(const struct disk *disk);

/* Returns the size of the data at which the disk reaches its high watermark, or UINT64_MAX if
 * the disk has not been measured. The watermark is always below the usage at which puts are
 * rejected. Adding or removing a replica does not change the result. */
uint64_t disk_data_limit_bytes(const struct disk *disk);

/* Returns the disk state to report to peers. */
enum disk_state disk_reported_state(const struct disk *disk, uint64_t now_us);

void disk_open(struct disk *disk, const struct nk_service_context *context, struct metrics *metrics,
               struct job_counter *jobs);

/* Sets the engine that reclaims space. Call it before the first measurement. */
void disk_set_engine(struct disk *disk, struct lsm_engine *engine);

/* Releases the monitor. No table I/O may be in progress. */
void disk_close(struct disk *disk);

/* Records when the running group commit started, or that none is running if `since_us` is 0. */
void disk_set_commit_start(struct disk *disk, uint64_t since_us);

/* Records the duration of a successful group commit. */
void disk_record_commit(struct disk *disk, uint64_t now_us, uint64_t took_us);

/* Returns the mean duration of a group commit. The current group commit is taken into account if it
 * has already run for longer. */
uint64_t disk_commit_us(const struct disk *disk, uint64_t now_us);

/* Returns whether the current group commit has been running for a second or more. */
bool disk_log_is_slow(const struct disk *disk, uint64_t now_us);

/* Returns the time after `now_us` at which the current group commit becomes slow, or UINT64_MAX. */
uint64_t disk_next_check_us(const struct disk *disk, uint64_t now_us);

#define DISK_RESPONSIVE_US (100 * NK_US_PER_MS)

/* Returns false if the current group commit has been running for DISK_RESPONSIVE_US or more, which
 * may be the beginning of a stall. */
bool disk_log_is_responsive(const struct disk *disk, uint64_t now_us);

/* Records whether the last group commit failed for lack of space. */
void disk_set_log_full(struct disk *disk, bool full);

/* Records that the flushes or compactions of a shard have started to fail for lack of space, or
 * that they no longer fail. The caller must report each change once. */
void disk_count_full_tree(struct disk *disk, bool full);

/* Sets the usage, which changes the disk's state at the next measurement. */
void disk_set_usage(struct disk *disk, const struct disk_usage *usage);

/* Returns the DISK_FULL message for rejected requests, which includes the free space and the
 * reserve. The message is valid until the next call. */
const char *disk_full_message(struct disk *disk);

#define HOST_SHORTAGE_TEXT "OVERLOADED: the shardhost is out of file descriptors or memory"

/* Logs that an operation was postponed for lack of file descriptors or kernel memory. Logs at most
 * once every ten seconds. */
void disk_report_shortage(struct disk *disk, const char *operation);

/* Measures the free space synchronously. Call it before the event loop starts. */
void disk_measure_space(struct disk *disk);

/* Measures the free space on a worker. Call it once per second. A measurement also starts whenever
 * the log or the data has grown by a part of the reserve, so that fast writers cannot exhaust the
 * reserve. */
void disk_check_space(struct disk *disk);
void disk_log_written(struct disk *disk, uint64_t bytes);

/* Checks the group commit and table I/O for stalls, and updates the disk-full state. Call it in
 * every tick. */
void disk_check_calls(struct disk *disk, uint64_t now_us);
