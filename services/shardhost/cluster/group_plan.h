#pragma once

/* Plans of common/placement as configurations of raft groups, and the other way round. */

#include "common/placement/placement.h"
#include "services/shardhost/raft/raft.h"

/* The configuration that a group begins with.  Its replicas get the ids from `id` on. */
struct raft_configuration group_plan_initial(const struct placement_plan *plan, raft_id id);

/* The replicas of a group that is led here.  False: a change is under way, or there are more than a
 * plan can have. */
bool group_plan_current(const struct raft_node *raft, struct placement_plan *out_now);

/* The configuration that makes `plan` of `now`.  A new replica, at most one, gets the id `id`. */
struct raft_configuration group_plan_next(const struct placement_plan *plan,
                                          const struct raft_configuration *now, raft_id id);
