#pragma once

/* Serves SHARD_OP_SCAN (proto/norikv/internal/v1/scan.proto). All functions must be called on the
 * event loop thread. */

#include "services/shardhost/replica/replica.h"

void scan_open(struct host *host);

/* Drops the waiting scans. No scan may be running on a worker. */
void scan_close(struct host *host);

/* Accepts a request whose replica is that of its first shard. */
void scan_serve(const struct request *request);

/* Starts the scans that no longer have to wait. It may propose CLOCK commands, so it must be called
 * after entries have been applied and before the group commit begins. */
void scan_resume(struct host *host);

/* Returns the time at which scan_resume must be called again, or UINT64_MAX. */
uint64_t scan_next_us(const struct host *host);
