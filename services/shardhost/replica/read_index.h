#pragma once

/* Confirms a leader's authority for requests that their sender repeats until it receives a result.
 * A lease is not sufficient for a decision that cannot be undone, because a machine can be paused
 * together with its clocks. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns whether the replica is an established leader, and a quorum has replied to a heartbeat
 * that was sent after this host first passed `round_id` to this function. That first call requests
 * the heartbeats, which serve all shards. `round_id` must be unique to the request and not 0. If
 * the result is true and `out_read` is not NULL, sets *out_read for raft_read_is_acknowledged. */
[[nodiscard]] bool replica_confirm_leadership(const struct replica *replica, uint64_t round_id,
                                              struct raft_read *out_read);
