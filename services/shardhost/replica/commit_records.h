#pragma once

/* Records the commit index of each replica in the log, about once per second. A restarted replica
 * can then apply its entries without a leader, so that its stale reads do not go back to its last
 * flush. Raft's safety does not depend on these records, so nothing waits for them.
 *
 * Only the replicas in WORK_COMMIT_RECORD are visited, so idle shards cost nothing. All functions
 * must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

void commit_records_open(struct host *host);
void commit_records_close(struct host *host);

/* Schedules a record if the replica needs one after applying `entry`. */
void commit_records_observe(struct replica *replica, const struct raft_entry *entry);

/* Returns whether any record is scheduled. */
bool commit_records_are_scheduled(const struct host *host);

/* Stages the scheduled records now. */
void commit_records_stage(struct host *host);

/* Stages the scheduled records if they are due. Must be called before group_commit_begin. */
void commit_records_tick(struct host *host);

/* Returns the monotonic time at which commit_records_tick must be called, or UINT64_MAX. */
uint64_t commit_records_next_us(const struct host *host);
