#pragma once

/* Creates this store's replicas from the first configurations in the cluster registry, so that all
 * Raft groups form at bootstrap, without waiting for a client.
 *
 * A replica is created only if this store has never had it (replica_ids.h). This is safe even if
 * the group has changed its members since: a group can commit only after a majority of its first
 * configuration has durably created replicas, so the members that create theirs late are a
 * minority. They are deleted once a leader reports that they are no longer members.
 *
 * All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;

/* Creates the next batch of missing replicas. Returns the monotonic time in microseconds at which
 * it must be called again. */
uint64_t initial_replicas_tick(struct host *host);

/* Creates this store's replica of one shard ahead of its batch, if the replica does not exist and
 * the first configuration calls for it. */
void initial_replicas_create(struct host *host, uint32_t shard);

void initial_replicas_open(struct host *host);
void initial_replicas_close(struct host *host);
