#pragma once

/* Schedules flushes, compactions and file deletions of the LSM trees. They run in time slices on
 * the background workers. */

#include "services/shardhost/replica/replica.h"

/* Returns whether no work may start, because the cluster is read-only. */
bool compaction_is_suspended(const struct host *host);

/* Starts pending work on the idle workers, unless the host is stopping. */
uint64_t compaction_begin(struct host *host);

/* Starts only the pending flushes, even if the host is stopping. */
void compaction_begin_flushes(struct host *host);

/* Retries work that failed because the disk was full. Call it once per second. */
void compaction_retry(struct host *host);

/* Clears the disk-full condition of a replica that has stopped serving. */
void compaction_clear_disk_full(struct replica *replica);
