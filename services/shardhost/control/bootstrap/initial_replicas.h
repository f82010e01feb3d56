#pragma once

/* Creates this store's replicas from the initial Raft configurations in the cluster registry, so
 * that all Raft groups form at bootstrap, without waiting for a client request.
 *
 * A replica is created only if it has never existed on this store (replica_ids.h). This is safe
 * even if the group's membership has changed in the meantime. A group can commit only after a
 * majority of its initial members have durably created their replicas, so the replicas that are
 * created later are a minority. They are deleted once a leader reports that they are no longer
 * members.
 *
 * All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;

/* Creates the next batch of missing replicas. Returns the monotonic time in microseconds at which
 * it must be called again. */
uint64_t initial_replicas_tick(struct host *host);

/* Creates this store's replica of one shard immediately, without waiting for its batch. Does
 * nothing if the replica exists or the shard's initial configuration does not include this
 * store. */
void initial_replicas_create(struct host *host, uint32_t shard);

void initial_replicas_open(struct host *host);
void initial_replicas_close(struct host *host);
