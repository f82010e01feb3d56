#pragma once

/* Serves SHARD_OP_WATCH_POLL from the change history. proto/norikv/internal/v1/watch.proto
 * specifies the protocol. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* A poll stops reading the history after the log entry with which it has examined this many
 * changes, whether or not they match. Any client can request the entire history with an old resume
 * token, and reading it at once would block the event loop for too long. */
#define WATCH_POLL_CHANGES_SOFT ((size_t)16384)

void watch_poll_open(struct host *host);

/* Drops the held polls without responding. */
void watch_poll_close(struct host *host);

/* Responds to a poll, or holds it until it has something to report. */
void watch_poll_serve(struct host *host, struct caller caller,
                      const Norikv__Internal__V1__ShardRequest *request);

/* Serves SHARD_OP_WATCH_WAKE. The polls are completed by the next watch_poll_tick. */
void watch_poll_wake(struct host *host, struct caller caller,
                     const Norikv__Internal__V1__ShardRequest *request);

/* Drops the held poll of `caller`, if there is one. */
void watch_poll_cancel(struct host *host, struct caller caller);

/* Tests a change against the held polls. Must be called for every change that is recorded in the
 * history. The polls that it matches are completed by the next watch_poll_tick. */
void watch_poll_observe(const struct replica *replica, const struct kv_change *change);

/* Responds to the held polls that have matched a change or timed out. Returns the monotonic time in
 * microseconds of the next timeout, or UINT64_MAX if there is no poll. */
uint64_t watch_poll_tick(struct host *host);
