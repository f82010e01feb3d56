#pragma once

/* The scenario of `norikv-sim --data-api`. Clients use Txn, Increment, Batch, Scan and Watch while
 * the nemesis injects faults and leaders and replicas move. ../../README.md describes the checks.
 *
 *   run.c          the phases of a run, and the coverage counters
 *   actor.c        the requests and retries of one client
 *   messages.c     request construction
 *   bank.c         transfers between accounts, and audits of the total
 *   counters.c     increments
 *   batcher.c      batches, whose operations join the linearizability history
 *   items.c        a model of the keys that are scanned and watched
 *   writer.c       writes of those keys
 *   scanner.c      paginated scans of those keys
 *   subscriber.c   watches of those keys
 *   unwatched.c    bulk writes and a restore beside the watches
 *   locks.c        contenders for a lock
 *   replicas.c     the comparison of replicas
 *
 * Everything runs on the simulator's only thread. */

#include "tests/sim/cluster/tier3.h"

/* Runs one seed and adds its events to `coverage`. */
void data_api_run_seed(uint64_t seed, const struct sim_options *options,
                       struct sim_coverage *coverage, struct sim_result *out_result);

/* These functions return the number of coverage counters and a static description of one. */
size_t data_api_event_count(void);
const char *data_api_event_name(size_t event);

/* ---- Hooks for ../hooks.c ---- */

/* Checks the replicas of a running shardhost after a tick. world->data_api must be set. */
void data_api_observe_shardhost(struct sim_process *shardhost);

/* Frees world->data_api, if it is set. All processes must have exited. */
void data_api_close(struct sim_world *world);
