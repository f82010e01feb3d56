#pragma once

/* Handles puts, deletes, increments and transactions up to the point where they are proposed.
 *
 * To apply backpressure, a write is deferred while any of the following is true:
 *
 *   - The next group commit is full.
 *   - The memtables are near their memory limit, or writes are outpacing the compactions of the
 *     host (lsm_engine_memory_wait_us, lsm_engine_debt_wait_us).
 *   - Level 0 of the shard's tree is full.
 *   - The shard's unapplied entries fill its window (replica_log.window).
 *   - The write stores a value, and the disks have yet to reclaim the space for it.
 *   - The write's keyspace has a deletion in progress.
 *
 * A deferred write waits in a lane of its tenant (scheduler.h), unless it waits for disk space.
 * Gets are never deferred.
 *
 * A deferred write has had no effect yet. It is rejected with NK_BUSY when only a quarter of its
 * timeout remains, because committing also takes time. It is rejected immediately if the host shuts
 * down, the replica is quarantined or loses leadership, or the log is not writable. A write that
 * stores a value or touches a large one is also rejected if the disk is full.
 *
 * Once the host has NK_DEFER_REQUESTS_MAX waiting requests or uses half of memory.pending_bytes,
 * writes are rejected with NK_BUSY instead of waiting for disk space. */

#include "services/shardhost/replica/scheduler.h"

/* Executes a write on the shard's leader. The response may be sent after the function returns. */
void write_serve(const struct request *write);

/* Returns the check that selects the deferred writes which write_serve would now propose or reject.
 * It is NULL while the state of the host rules that out, so that no lane has to be examined. The
 * second function does not measure that state again. */
scheduler_write_check *write_select_check(struct host *host);
scheduler_write_check *write_last_check(const struct host *host);

/* Proposes a step of the leader's long work in a keyspace, which takes turns with the deferred
 * writes and is subject to the same backpressure. Sets the name and the instance of `command`,
 * which touches about `record_count` records. Returns false, with no effect, if the step is not
 * admitted. */
bool write_propose_step(struct replica *replica, const struct kv_lease_report *keyspace,
                        Norikv__Internal__V1__KeyspaceWrite *command, size_t record_count,
                        raft_index *out_index);

/* Returns the monotonic time at which a step that was not admitted should be attempted again. The
 * end of backpressure causes no tick. */
uint64_t write_next_step_us(const struct host *host);

/* Defers a write for which tenant_space_check_put has returned NK_BUSY. When that result
 * changes, write_resume serves the write again. */
void write_await_space(const struct request *write);

/* Rejects the requests that have waited too long, and passes the writes that need not wait for disk
 * space any longer to `serve`. Returns whether there were any such writes. */
bool write_resume(struct host *host, void (*serve)(const struct request *write));

/* Returns the monotonic time in microseconds at which write_resume must be called again. */
uint64_t write_next_us(const struct host *host);

void write_open(struct host *host);
void write_close(struct host *host);
