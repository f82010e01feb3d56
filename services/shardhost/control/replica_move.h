#pragma once

/* Moves a replica from one store to another, at the request of an operator (api/manual_move.h) or
 * of the placement loop (api/placement_ops.h).
 *
 * A move consists of two configuration changes. The first adds a learner, and the second replaces
 * the old replica with that learner. Each request causes at most one change, so the requester must
 * repeat the request until the move is complete. The first change also records the old replica, so
 * that the placement loop can complete any move. If no request arrives for ten seconds after the
 * learner has caught up, the move is abandoned, and replica_repair.h removes the learner.
 *
 * All functions must be called on the event loop thread. */

#include "common/placement/placement.h"

struct host;
struct replica;

struct replica_move {
    /* The store that gives up its replica, and the store that receives a replacement. `to` is 0 if
     * the replica is surplus. */
    uint64_t from;
    uint64_t to;

    /* Set if an operator has requested the move. */
    bool manual;
};

void replica_move_open(struct host *host);
void replica_move_close(struct host *host);

/* Proposes the next configuration change of a move. Does nothing if this host does not lead the
 * shard, if the group is being changed or repaired, or if the change would reduce the group's
 * redundancy below the replication factor or endanger its quorum. A manual move waits for
 * placement.max_concurrent_copies. It takes precedence, so other moves of the shard are ignored
 * until ten seconds after its last request. */
void replica_move_advance(struct replica *replica, struct replica_move move);

/* Returns whether the move that was last requested is waiting because nodes are about to stop
 * (planned_stops.h), or any move would wait because this replica cannot finish a flush. This host
 * must lead the shard. */
bool replica_move_is_postponed(const struct replica *replica);

/* Returns whether a move may be in progress, in which case the group must keep its members. */
bool replica_move_in_progress(const struct replica *replica, const struct placement_plan *current);

/* Restarts the time after which the group's move is abandoned. */
void replica_move_extend(struct replica *replica);

/* Abandons the group's move, if it has one. */
void replica_move_cancel(struct replica *replica);

/* Must be called when the replica becomes the leader. A new leader keeps a surplus learner until
 * the request for a move can have been repeated. */
void replica_move_inherit(struct replica *replica);
