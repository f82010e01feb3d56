#pragma once

/* Truncates the shared Raft log. All functions must be called on the event loop thread.
 *
 * A segment is deleted when its entries are durable in tables. compaction.c releases the entries
 * after each flush (raftlog_release), and the next group commit drops the segment. A memtable that
 * never fills up would pin its segments forever, so this module requests flushes according to four
 * rules:
 *
 *   1. Keep the log within four segments by flushing the memtables that pin the oldest segment. The
 *      flushes start early and are paced by the growth of the log, because flushing a thousand
 *      memtables in a row would delay the syncs of the log for many seconds.
 *   2. After a minute with few writes, flush all memtables that pin a closed segment, at 20 per
 *      second. The active segment is closed first if it is large relative to the tables. Flushing a
 *      small segment would cost more in compactions than it frees.
 *   3. When the log uses more than half of the free space above the reserve, apply rule 2
 *      immediately and at full speed. This keeps the log small as the disk fills up.
 *   4. When the host has replayed its log, and when it shuts down, close the active segment and
 *      flush at full speed, unless the next start would read less than half a segment or the
 *      disk is full or stalled.
 *
 * While the disk is nearly full, rule 3 applies every few seconds regardless of load. Obsolete
 * segments are recycled only under load, and only if the disk has space for many more.
 *
 * Segments that an offline member needs (log_sender.h) are retained while it is offline and for one
 * more minute. The same applies while a member fetches the snapshot of a large shard. The segments
 * are limited to raft.retained_log_bytes and a tenth of the disk, and yield like all pinned files
 * (disk_space.h). */

#include <stdint.h>

struct host;

/* Starts or stops retaining log segments for offline members. This is called by
 * log_truncation_check, and must also be called when a peer becomes unreachable, because under
 * heavy load segments can be deleted before the next check. */
void log_truncation_update_retention(struct host *host, uint64_t now_us);

/* Returns the size of the segments that no flush can free, because a stopped replica needs them or
 * an earlier segment until it has been repaired. */
uint64_t log_truncation_held_bytes(struct host *host);

/* Returns the size of the segments that are being retained. */
uint64_t log_truncation_pinned_bytes(const struct host *host);

/* Lets the next group commit drop the retained segments. Returns false if there are none. */
bool log_truncation_yield(struct host *host);

/* Evaluates the flush and retention rules, and stages a checkpoint if a flush has made the last one
 * outdated. Call it once per second. */
void log_truncation_check(struct host *host, uint64_t now_us);

/* Stages a checkpoint of the log (raftlog_stage_checkpoint). Does nothing while the disk is full
 * or stalled, because a checkpoint is never required. */
void log_truncation_checkpoint(struct host *host);

/* Flushes the memtables that the rules select. Call it once per tick. Returns the monotonic time
 * in microseconds at which it must be called again, or UINT64_MAX if no timer is needed. */
uint64_t log_truncation_tick(struct host *host);

/* Applies rule 4. Returns whether it has started to flush. */
bool log_truncation_avoid_replay(struct host *host);

/* Returns the number of bytes that flushing all memtables would free. This is the size of the log
 * minus `memtable_bytes`, which would move into tables. */
uint64_t log_truncation_reclaimable_bytes(const struct host *host, uint64_t memtable_bytes);

void log_truncation_open(struct host *host);
void log_truncation_close(struct host *host);

/* Starts flushing memtables until no memtable pins a closed segment. */
void log_truncation_request_flush(struct host *host);
