#pragma once

/* Converts between placement plans (common/placement) and Raft configurations. */

#include "common/placement/placement.h"
#include "services/shardhost/engine/raft/raft.h"

struct replica;

/* Returns the ID for the replica with the given sequence number among those added in `term`. The ID
 * is unique because a term has only one leader. */
raft_id group_plan_replica_id(raft_term term, uint32_t number);

/* Returns the initial configuration of a group. Replica IDs are assigned starting at `id`. */
struct raft_configuration group_plan_initial(const struct placement_plan *plan, raft_id id);

/* Converts the configuration of a group that this host leads into a plan. Returns false if a
 * configuration change is in progress, or if the group has more members than a plan can hold. */
bool group_plan_current(const struct replica *replica, struct placement_plan *out_plan);

/* Returns whether a member of a group that this host leads is caught up (caught_up.h). */
bool group_plan_is_caught_up(const struct replica *replica, const struct raft_member *member);

/* Returns whether the member is close enough to this leader for a leader transfer to finish in
 * time. Writes wait during a transfer, even if the transfer then times out. */
bool group_plan_can_take_over_quickly(const struct replica *replica, raft_id id);

/* Returns the configuration that results from applying `plan` to `current`. The plan may add at
 * most one replica, which receives the ID `id`. */
struct raft_configuration group_plan_next(const struct placement_plan *plan,
                                          const struct raft_configuration *current, raft_id id);

/* Returns a hash that identifies a configuration. The log index cannot serve this purpose, because
 * a replica that starts from a snapshot does not know the index of its configuration. */
uint64_t group_plan_configuration_id(const struct raft_configuration *configuration);
