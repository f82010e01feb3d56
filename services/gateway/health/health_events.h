#pragma once

/* Logs changes in the cluster's redundancy and availability. Each event produces one summary line,
 * regardless of how many shards it affects. A state is logged only after it has lasted for one
 * second, so normal elections are not logged.
 *
 * All functions must be called on the event loop thread. */

#include "common/env/log.h"
#include "common/service/health.h"

struct health_events;

/* The log is borrowed until health_events_close. */
void health_events_open(const struct nk_log *log, struct health_events **out_events);
void health_events_close(struct health_events **events);

/* Compares the result of an evaluation with the state that was last logged. `now_us` is a time on
 * the monotonic clock. */
void health_events_observe(struct health_events *events,
                           const struct nk_health_replication *replication,
                           const struct nk_health_node *nodes, size_t node_count, uint64_t now_us);
