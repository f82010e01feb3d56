#pragma once

/* The space that the raft log takes.  Loop thread.
 *
 * A segment is dropped when its entries are durable in tables.  A memtable that never fills would
 * keep its segments for ever, so memtables are also flushed to free segments:
 *
 *   1. While there are more than four segments: the memtables that keep the oldest one.
 *   2. After a minute with few writes: all memtables that keep a closed segment.  The newest
 *      segment is closed first if it is large compared with the tables.  Flushing a small one
 *      costs more, in compactions, than it frees.
 *   3. When the log takes more than half of the space that is free above the reserve: as in 2, but
 *      at once.  So the log is small when the disk is full.
 *
 * While the disk is nearly full, rule 2 applies every few seconds, whatever the load.
 *
 * Dropped segments are kept for reuse only under load, and only if the disk has room for many
 * more.
 *
 * While a member of a group here is away, segments stay that only it needs (log_sender.h), and for
 * a minute longer.  They take at most raft.retained_log_bytes, a tenth of the disk, and as much as
 * stays free above the reserve; while the disk is nearly full there are none. */

#include <stdbool.h>
#include <stdint.h>

struct host;

/* Starts or stops retaining the log for members that are offline. log_gc_check calls it. Also
 * call it when a peer falls silent, because a busy log can delete segments within a second. */
void log_gc_update_retention(struct host *host, uint64_t now_us);

/* Once a second. */
void log_gc_check(struct host *host, uint64_t now_us);

/* Flushes memtables where a rule asks for it; once a tick. */
void log_gc_flush(struct host *host);

/* By how much free space grows when all memtables are flushed: the log, less the `memtable_bytes`
 * that are then in tables. */
uint64_t log_gc_returned(const struct host *host, uint64_t memtable_bytes);

void log_gc_open(struct host *host);
void log_gc_close(struct host *host);

/* Starts flushing memtables until none of them needs a closed segment. */
void log_gc_request_flush(struct host *host);
