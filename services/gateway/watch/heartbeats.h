#pragma once

/* Times the heartbeats of key watches, lock waits and Heartbeat streams. This module performs no
 * I/O, and times are microseconds on the monotonic clock. */

#include "services/gateway/request/request.h"

#define HEARTBEAT_INTERVAL_MS_MIN ((uint64_t)100)
#define HEARTBEAT_INTERVAL_MS_MAX ((uint64_t)60000)

/* Schedules the heartbeats of a watch if its request asks for them. The request need not have been
 * validated. The first heartbeat of a Heartbeat stream is due at once. */
void heartbeats_start(struct nk_heap *timers, struct gateway_watch *watch, uint64_t now_us);

/* Does nothing if the watch has no heartbeats. */
void heartbeats_stop(struct nk_heap *timers, struct gateway_watch *watch);

/* Returns a watch whose heartbeat is due and schedules its next one, or returns NULL. */
struct gateway_watch *heartbeats_take_due(struct nk_heap *timers, uint64_t now_us);

/* Returns the time of the next heartbeat, or UINT64_MAX. */
uint64_t heartbeats_next_us(const struct nk_heap *timers);
