#pragma once

/* Checks that a single fault has a bounded effect on a healthy group.
 *
 * If the leader crashes or is partitioned in either direction, another replica must soon be elected
 * and commit, even though the fault persists. If a follower is partitioned, delayed or restarted,
 * the leader must keep its term and the follower must rejoin it. If the leader crashes while all
 * disks are slow, a new leader must eventually be elected, however long a sync takes. */

#include "tests/sim/raft/cluster.h"
#include "common/base/prng.h"

/* Injects a selection of the faults described above into group 0, which must have converged.
 * Returns a description of the failure, or NULL on success. */
const char *single_fault_run(struct cluster *cluster, struct nk_prng *prng);
