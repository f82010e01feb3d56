#pragma once

/* Determines whether the cluster has the disk space to repair the loss of a node. This header is
 * private to the planner. */

#include "common/placement/projection.h"

/* Sets `spare_capacity` and `capacity_shortfall_bytes` in a plan whose blockers are complete. */
void spare_capacity_assess(const struct projection *projection, struct planner_plan *plan);
