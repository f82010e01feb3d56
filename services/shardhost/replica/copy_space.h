#pragma once

/* Reserves disk space for the copies that this host receives, so that a repair or a move cannot
 * fill the disk.
 *
 * Every replica that is added to a group starts as a learner, which its store creates when the
 * leader's first append arrives. The leader includes the size of the shard in its appends until the
 * learner is replicating normally. If that size does not fit below the high watermark, the store
 * does not create the replica, and replies that the replica does not exist. The leader then removes
 * the learner (replica_repair.h). The check therefore does not depend on who requested the replica,
 * or on whether the data is sent as log entries or as a snapshot.
 *
 * Heartbeats report the space that remains, so a leader chooses a store that declines only if
 * several leaders compete for the same space. Reservations are not persisted, because the appends
 * renew them after a restart.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns the space that a new replica of this leader's shard needs, which is at least 1. Returns 0
 * for the system shard, which is exempt from the watermark because it is small and repairs depend
 * on it. */
uint64_t copy_space_needed_bytes(const struct replica *leader);

/* Returns the value of `copy_bytes` for a message that the replica is about to send. */
uint64_t copy_space_announced_bytes(const struct replica *replica,
                                    const struct raft_message *message);

/* Returns the space below the high watermark that is neither used nor reserved. */
uint64_t copy_space_available_bytes(const struct host *host);

/* Returns the reserved space that unfinished snapshots already occupy. It must not count as other
 * files too, which would lower the watermark while a snapshot arrives. */
uint64_t copy_space_fetched_bytes(const struct host *host);

/* Reserves `bytes` until the replica has applied the entry at `index`, even if the space is not
 * available. The replica must not have a reservation. */
void copy_space_reserve(struct replica *replica, uint64_t bytes, raft_index index);

bool copy_space_is_reserved(const struct replica *replica);

/* Releases the reservations of the copies that are complete or canceled. Call it in every tick. */
void copy_space_release_finished(struct host *host);
