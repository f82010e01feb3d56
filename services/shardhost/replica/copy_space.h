#pragma once

/* Reserves disk space for the copies that this host receives, so that no copy fills the disk.
 *
 * Every replica that is added to a group starts as a learner, which its store creates when the
 * leader's first append arrives. The leader includes the size of the shard in its appends until the
 * learner is replicating normally. If that size does not fit, the store does not create the
 * replica, and replies that the replica does not exist. The leader then removes the learner
 * (replica_repair.h). The check therefore does not depend on who requested the replica, or on
 * whether the data is sent as log entries or as a snapshot.
 *
 * A move must fit below the high watermark. A repair may exceed the watermark, but leaves a margin
 * above the reserve for writes. It uses the margin too if all missing replicas of the cluster then
 * fit, so an empty disk can replace a disk of the same size that was still accepting writes. Each
 * snapshot is checked again when its manifest has arrived (catchup/snapshot_space.h).
 *
 * Heartbeats report the space that remains, so a leader chooses a store that declines only if
 * several leaders compete for the same space. Reservations are not persisted, because the appends
 * renew them after a restart.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns the space that a new replica of this leader's shard needs, which is at least 1. Returns 0
 * for the system shard, which is exempt from all limits because it is small and repairs depend
 * on it. */
uint64_t copy_space_needed_bytes(const struct replica *leader);

/* Returns whether this leader's group has fewer reachable members than it should have, not counting
 * lost members and the member `except`, which may be 0. */
bool copy_space_lacks_member(const struct replica *leader, raft_id except);

/* Sets `copy_bytes` and `copy_for_repair` in a message that the replica is about to send. */
void copy_space_announce(const struct replica *replica, struct raft_message *message);

/* Sets peers_state.missing_replica_bytes and peers_state.unplaced_bytes for this host. */
void copy_space_set_missing(struct host *host, uint64_t largest_bytes, uint64_t total_bytes);

/* Fills in the fields of a heartbeat that describe the host's replicas and space. */
void copy_space_describe(const struct host *host, struct peers_state *state);

/* Returns the size of the replicas and the reservations. */
uint64_t copy_space_used_bytes(const struct host *host);

/* Returns the space below the high watermark that is neither used nor reserved. */
uint64_t copy_space_available_bytes(const struct host *host);

/* Returns the space above the reserve that is neither used nor reserved. It is negative if the disk
 * is full, and is never 0, which in a heartbeat means that the space is unknown. */
int64_t copy_space_spare_bytes(const struct host *host);

/* Returns the total size of the replicas that the cluster lacks, according to the leaders. */
uint64_t copy_space_unplaced_bytes(const struct host *host);

/* Return the size that the replicas may reach by repairs, and the part of it that is neither used
 * nor reserved. */
uint64_t copy_space_repair_limit_bytes(const struct host *host);
uint64_t copy_space_repair_bytes(const struct host *host);

/* Returns whether the disk has space for the replica that the message would create. */
bool copy_space_admit(struct host *host, const struct raft_message *message);

/* Gets the number of bytes by which a restore may enlarge the replicas on `store`, which is
 * negative if the store's disk is full. Returns false if the store has not reported its space. */
bool copy_space_for_restore(const struct host *host, uint64_t store, int64_t *out_bytes);

/* Returns whether another leader reports a missing replica that does not fit on this disk. */
bool copy_space_blocks_repair(const struct host *host);

/* The snapshots that do not fit, even after the other copies have finished. */
struct copy_space_shortage {
    /* Their total size. */
    uint64_t bytes;

    /* The size of those that would not fit without their replicas' tables either. */
    uint64_t excess_bytes;
};
struct copy_space_shortage copy_space_shortage(const struct host *host);

/* Adds the copies to `usage`. The reserved space that unfinished snapshots already occupy must not
 * count as other files too, which would lower the watermark while a snapshot arrives. */
void copy_space_add_usage(const struct host *host, struct disk_usage *usage);

/* Reserves `bytes` until the replica has applied the entry at `index`, even if the space is not
 * available. This replaces an earlier reservation of the replica. */
void copy_space_reserve(struct replica *replica, uint64_t bytes, raft_index index);

/* Releases the replica's reservation, if it has one. */
void copy_space_release(struct replica *replica);

bool copy_space_is_reserved(const struct replica *replica);

/* Releases the reservations of the copies that are complete or canceled. Call it in every tick. */
void copy_space_release_finished(struct host *host);
