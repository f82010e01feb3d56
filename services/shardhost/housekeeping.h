#pragma once

/* Runs the tasks of all modules that are due once per second, and updates the gauges. All functions
 * must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

void housekeeping_open(struct host *host);
void housekeeping_close(struct host *host);

/* Runs the tasks if they are due. Returns the monotonic time in microseconds at which it must be
 * called again. */
uint64_t housekeeping_tick(struct host *host);

/* Returns whether this store was removed from the cluster, so that the process must exit. */
bool housekeeping_store_is_removed(const struct host *host);
