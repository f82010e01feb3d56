#pragma once

/* Adds inline values to the keyspaces that this host leads while the disks have space for them, and
 * removes them when a disk fills up (engine/kv/keyspace/README.md, "Inline values"). All functions
 * must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

void inline_values_open(struct host *host);
void inline_values_close(struct host *host);

/* Finds the shards that need steps. It sets no timer, because the host ticks at least once per
 * second to measure its disk. */
uint64_t inline_values_tick(struct host *host);

/* Proposes the next step in each shard whose last step has been applied, if backpressure admits it.
 * Returns whether there was any. */
bool inline_values_propose_steps(struct host *host);

/* Returns the monotonic time at which the steps must be attempted again, or UINT64_MAX. */
uint64_t inline_values_next_us(const struct host *host);
