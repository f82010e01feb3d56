#pragma once

/* Compacts and collects the history of the keyspaces that this host leads, and purges discarded
 * keyspaces. A shard without keyspaces costs nothing. All functions must be called on the event
 * loop thread. */

#include "services/shardhost/replica/replica.h"

void keyspace_review_open(struct host *host);

/* No job may be running. */
void keyspace_review_close(struct host *host);

/* Schedules the next review of a replica, if it is the leader. Must be called whenever the replica
 * has applied entries. */
void keyspace_review_schedule(struct replica *replica);

/* Estimates the number of a leader's native keys and keyspace keys. `shape` is that of its tree. */
uint64_t keyspace_review_total_keys(const struct replica *replica, const struct lsm_shape *shape);

/* Returns whether a local replica may have compacted history that has not been collected. */
bool keyspace_review_awaits_collection(const struct host *host);

/* Starts a review if one is due. Returns the monotonic time in microseconds at which the function
 * must be called again, or UINT64_MAX if no timer is needed. */
uint64_t keyspace_review_tick(struct host *host);
