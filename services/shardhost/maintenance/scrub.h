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

struct scrub {
    uint64_t due_us;
    uint32_t shard; /* whose turn it is */
    uint64_t table; /* the number of its last table that was checked; 0: none */

    /* While the job runs. */
    struct nk_job job;
    struct lsm_checkpoint *tables; /* NULL: it does not */
    uint64_t bytes;
    enum nk_err err;
};

/* At each tick.  It needs no timer: a host with peers ticks for their heartbeats. */
void scrub_tick(struct host *host);
