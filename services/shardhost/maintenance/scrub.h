#pragma once

/* Detects corruption in rarely read tables while another replica or a backup can still repair it.
 *
 * A worker verifies the checksums of one table at a time, at up to 8 MiB per second. The first pass
 * starts when the host is ready, and each later pass starts a day after the previous one finished.
 * The position is saved every ten seconds. After a restart, the pass starts at that position and
 * wraps around, so that frequent restarts do not leave the last shards unverified.
 *
 * Salvaged replicas are verified at once and at full speed, because a recovery may be about to
 * choose one of them.
 *
 * All functions must be called on the event loop thread. */

#include "common/env/worker.h"
#include "services/shardhost/engine/lsm/lsm.h"

struct host;

/* Starts verifying the next table if one is due. Call it in every tick. Returns the monotonic time
 * at which the next table is due, or UINT64_MAX. */
uint64_t scrub_tick(struct host *host);

/* Reads the saved position and schedules the first pass. Blocks on the disk, so call it only during
 * startup, after the replicas have been opened. */
void scrub_load(struct host *host);

void scrub_open(struct host *host);
void scrub_close(struct host *host);
