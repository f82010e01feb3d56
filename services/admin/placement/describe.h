#pragma once

/* Presents a plan to operators. The functions keep no state. */

#include "services/admin/placement/observer.h"

/* Returns the number of shards that are blocked for a reason other than a pause. */
uint32_t describe_count_blocked(const struct observation *observation,
                                const struct planner_plan *plan);

/* Appends a packed norikv.v1.Placement that lists at most `limit` steps and blocked shards. */
void describe_placement(const struct observation *observation, const struct planner_plan *plan,
                        uint32_t limit, struct nk_buf *out);
