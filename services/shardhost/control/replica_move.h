#pragma once

/* Moves a replica from one store to another, at the request of an operator (api/manual_move.h) or
 * of the placement loop (api/placement_ops.h). All functions must be called on the event loop
 * thread. */

#include "common/placement/placement.h"

struct host;
struct replica;

void replica_move_open(struct host *host);
void replica_move_close(struct host *host);

/* Requests that a replica of the shard be moved from the store `from` to the store `to`. This host
 * must lead the shard. The request expires after REPLICA_MOVE_US unless it is repeated, and an
 * incomplete new replica is then removed. A move therefore does not have to be persisted, and is
 * abandoned when the caller stops repeating the request. */
void replica_move_request(struct replica *replica, uint64_t from, uint64_t to);

/* Advances a step of the placement loop by at most one configuration change. The step moves the
 * replica on the store `from` to the store `to`, or removes it if `to` is 0. This host must lead
 * the shard. Nothing happens if the change would reduce the group's redundancy below the
 * replication factor or endanger its quorum. A new learner is removed after REPLICA_MOVE_US unless
 * the step is repeated. */
void replica_move_step(struct replica *replica, uint64_t from, uint64_t to);

/* Returns whether a replica move may be in progress. A new leader cannot know whether its
 * predecessor had started a move, so it waits for the move request to be repeated before it removes
 * a surplus replica. */
bool replica_move_in_progress(const struct replica *replica, const struct placement_plan *current);
