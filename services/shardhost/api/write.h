#pragma once

/* Handles puts, deletes, increments and transactions up to the point where they are proposed.
 *
 * To apply backpressure, a write is deferred while any of the following is true:
 *
 *   - The next group commit is full.
 *   - The memtables are near their memory limit, or writes are outpacing the compactions of the
 *     host (lsm_engine_memory_wait_us, lsm_engine_debt_wait_us).
 *   - Level 0 of the shard's tree is full.
 *   - The shard has REPLICA_ENTRY_BYTES_MAX of unapplied entries.
 *   - The write stores a value, and the disks have yet to reclaim the space for it.
 *
 * The deferred writes of a shard are proposed in arrival order. Shards are served round-robin, so a
 * slow shard does not delay the others. New writes can overtake the deferred writes if they are
 * much smaller. Gets are never deferred. A write to a keyspace waits in the queue of its tenant
 * instead (scheduler.h), unless it waits for disk space. It also waits there while its keyspace has
 * a deletion in progress.
 *
 * A deferred write has had no effect yet. It is rejected with NK_BUSY when only a quarter of its
 * timeout remains, because committing also takes time. It is rejected immediately if the host shuts
 * down, the replica is quarantined or loses leadership, or the log is not writable. A write that
 * stores a value or touches a large one is also rejected if the disk is full.
 *
 * Once the host has NK_DEFER_REQUESTS_MAX waiting requests or uses half of memory.pending_bytes,
 * writes are rejected with NK_BUSY instead of being deferred. */

#include "services/shardhost/replica/replica.h"

/* Executes a write on the shard's leader. The response may be sent after the function returns. */
void write_serve(const struct request *write);

/* Returns whether write_serve would propose or reject a write, instead of deferring it. */
bool write_can_proceed(const struct request *write);

/* Returns whether a step of a deletion could be proposed now. A step is subject to the same
 * backpressure as a write of its tenant. */
bool write_admits_step(const struct request *step);

/* Proposes a step. Returns false, with no effect, if the step is not admitted. */
bool write_propose_step(const struct request *step);

/* Defers a write for which tenant_space_check_put has returned NK_BUSY. When that result
 * changes, write_resume serves the write again. */
void write_await_space(const struct request *write);

/* Resumes deferred writes. Returns true if any were resumed, in which case there may be new records
 * for the next group commit. The writes that have waited for disk space are passed to `serve`. */
bool write_resume(struct host *host, void (*serve)(const struct request *write));

/* Returns the monotonic time in microseconds at which write_resume must be called again. */
uint64_t write_next_us(const struct host *host);

void write_open(struct host *host);
void write_close(struct host *host);
