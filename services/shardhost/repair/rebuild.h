#pragma once

/* Rebuilds the replicas that have diverged from their groups (verification.h).
 *
 * Such a replica stops leading and serving at once, and is later repaired from a snapshot like a
 * corrupt replica. Only the host that has the "permit" fetches these snapshots, so that a bug in
 * the comparison cannot make all hosts replace their data together. Hosts request the permit in
 * their heartbeats, and the leader of the system shard grants it in its own heartbeats.
 *
 * A replica continues to apply entries while it waits for the permit or for disk space. Its entries
 * would otherwise prevent the truncation of the log that all shards share.
 *
 * All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;
struct replica;

void rebuild_open(struct host *host);
void rebuild_close(struct host *host);

/* Grants the permit, and starts or postpones rebuilds. Returns UINT64_MAX, because heartbeats wake
 * the host. */
uint64_t rebuild_tick(struct host *host);

/* Returns whether this host needs the permit. */
bool rebuild_is_requested(const struct host *host);

/* Returns the store to which this host grants the permit, or 0. */
uint64_t rebuild_granted_store(const struct host *host);

/* Takes a running replica out of service until it has been rebuilt. */
void rebuild_begin(struct replica *replica);

/* Records that a part of the replica's snapshot has been stored. */
void rebuild_record_progress(struct replica *replica);

/* Records that a snapshot has replaced the replica's tables, or that the replica is being freed. */
void rebuild_end(struct replica *replica);

/* Returns whether a replica whose data must be set aside is waiting because a second copy does not
 * fit on the disk. */
bool rebuild_needs_space(const struct host *host);

/* Returns a recent result of rebuild_needs_space, without visiting the replicas. */
bool rebuild_is_blocked(const struct host *host);
