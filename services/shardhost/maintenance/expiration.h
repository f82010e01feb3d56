#pragma once

/* Proposes the sweeps (kv/kv.h) of the shards that this host leads. A shard is swept when a
 * record of its expiration index is due, or when most of the index is obsolete. Otherwise it costs
 * nothing. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* The minimum time between two sweeps of a shard without a backlog, so that one log entry covers
 * many keys. It is also the retry delay. It leaves half of a second for the commit, because an
 * event is due within one second. */
#define EXPIRATION_INTERVAL_US  (500 * NK_US_PER_MS)

/* The delay of a timer is clamped to this value, so that its deadline does not overflow. */
#define EXPIRATION_DELAY_MS_MAX ((uint64_t)3600000)

void expiration_open(struct host *host);

/* No job may be running. */
void expiration_close(struct host *host);

/* Schedules the next sweep of a replica, if it is the leader. Must be called whenever the replica
 * has applied entries. */
void expiration_schedule(struct replica *replica);

/* Returns whether the leader should propose a command that removes data. Such a command is admitted
 * like a delete, because it frees space. */
bool expiration_may_propose(struct replica *replica);

/* Starts planning the sweeps that are due. Returns the monotonic time in microseconds at which the
 * function must be called again, or UINT64_MAX if no timer is needed. */
uint64_t expiration_tick(struct host *host);

/* Updates the gauges of the expiration indexes. Visits every replica. */
void expiration_update_metrics(struct host *host);
