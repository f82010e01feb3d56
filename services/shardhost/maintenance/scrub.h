#pragma once

/* Finds damage in tables that no request reads, while other replicas can still repair it.
 *
 * A worker compares one table after the other with its checksums, at most 8 MiB a second.  The
 * first pass begins when the host is ready, each later one a day after the end of the last.  Shards
 * without another replica are left out: a quarantine would take their other keys, too.  Loop
 * thread. */

#include "common/env/worker.h"
#include "services/shardhost/lsm/lsm.h"

struct host;

/* At each tick.  It needs no timer: a host with peers ticks for their heartbeats. */
void scrub_tick(struct host *host);

void scrub_open(struct host *host);
void scrub_close(struct host *host);
