#pragma once

/* Provokes elections in quick succession, in order to test two races. In the first, the old leader
 * still relies on its lease. In the second, a new leader relies on a vote that a crash has erased.
 * Independent random faults rarely coincide closely enough to cause these races. */

#include "tests/sim/raft/cluster.h"
#include "common/base/prng.h"

/* Runs one race against the group's current leader. Stores may remain partitioned or down
 * afterward. Reads get IDs starting at `reads` + 1, and the last ID is returned. */
uint64_t leader_race_run(struct cluster *cluster, struct nk_prng *prng, size_t group,
                         raft_id leader, uint64_t reads);
