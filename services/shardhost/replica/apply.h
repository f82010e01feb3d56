#pragma once

/* Applies committed entries to the state machines and responds to the requests that were waiting
 * for them. If an entry needs a record from the disk, it and all later entries of its shard wait
 * until a worker has read the record. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Applies the entries of the replicas in WORK_APPLY. Shards are served round-robin in batches of up
 * to raft.apply_batch_size entries, so that one backlog does not block the others. Returns when the
 * queue is empty or after a few milliseconds. */
void apply_run(struct host *host);

/* Returns the monotonic time in microseconds at which apply_run must be called again, or UINT64_MAX
 * if no timer is needed. */
uint64_t apply_next_us(const struct host *host);

void apply_open(struct host *host);
void apply_close(struct host *host);

/* Lets a paused replica apply entries again, starting with its next Raft step. The function is
 * inline because apply.c and its caller, quarantine.c, would otherwise depend on each other. */
static inline void apply_unpause(struct replica *replica)
{
    replica->apply.paused = false;
}
