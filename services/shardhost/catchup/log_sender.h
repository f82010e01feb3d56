#pragma once

/* Catches up lagging followers from the on-disk Raft log.
 *
 * A follower that needs entries which the leader no longer has in memory receives them from the
 * leader's log. If the log no longer has them either (log_truncation.h), the follower receives a
 * snapshot. There is one reader per destination store, which scans the log sequentially on behalf
 * of all groups that this host leads. The appends use the regular peer link and are subject to its
 * flow control. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Advances the catch-up of each store. Call it once per tick, before flushing peer messages. */
uint64_t log_sender_run(struct host *host);

/* Returns the monotonic time in microseconds at which log_sender_run must be called again. */
uint64_t log_sender_next_us(const struct host *host);
void log_sender_open(struct host *host);

/* Releases the module's state. No job may be running. */
void log_sender_close(struct host *host);

/* Returns the monotonic time at which the stream to a store last sent entries or finished a chunk,
 * or 0 if there is no such stream. The time does not advance while the stream waits for a
 * follower. */
uint64_t log_sender_advanced_us(const struct host *host, uint64_t store);
