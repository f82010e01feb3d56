#pragma once

/* Finds disk space for the snapshot that a follower is fetching.
 *
 * The check runs when the manifest has arrived, because only then is it known which tables of an
 * earlier snapshot can be reused. A member of a group cannot decline a snapshot, so the fetch waits
 * until the snapshot fits. If the snapshot fits only in place of the replica's tables, the replica
 * releases them, provided that the other voters have confirmed that they hold the shard
 * (repair/release_check.h). The replica keeps its term, vote and log, and is then in the same
 * state as a replica whose tables are missing at startup.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

enum snapshot_space_action {
    SNAPSHOT_SPACE_WAIT,

    /* The space has been reserved. */
    SNAPSHOT_SPACE_FETCH,

    /* The tables have been closed. The caller must delete the replica's directory, and then call
     * snapshot_space_acquire again unless the state is SNAPSHOT_SPACE_RESERVED. */
    SNAPSHOT_SPACE_DELETE_TABLES,
};

/* Tries to reserve `needed_bytes` for the tables of `snapshot` that the local copy lacks. After
 * SNAPSHOT_SPACE_WAIT, the caller must call it again. It may step Raft. */
enum snapshot_space_action snapshot_space_acquire(struct replica *replica,
                                                  const struct raft_snapshot *snapshot,
                                                  uint64_t needed_bytes);

/* Releases the space of a fetch that has ended, unless the replica is a learner. */
void snapshot_space_end(struct replica *replica);

/* Returns whether the snapshot needs the space of the replica's tables, but the release check has
 * failed. */
bool snapshot_space_awaits_operator(const struct replica *replica);

/* Lets such a replica release its tables without a confirmation. The permission ends with the
 * current fetch. */
void snapshot_space_force_release(struct replica *replica);
