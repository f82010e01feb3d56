#pragma once

/* Two leaders that follow each other so closely that the earlier one might still count on what its
 * followers have promised, or a later one on a vote that a crash has erased.  Faults drawn one by
 * one seldom meet in the same fraction of a second. */

#include "tests/sim/raft/cluster.h"
#include "common/base/prng.h"

/* The group has a leader.  Some stores may be cut off or down afterwards.  Reads are numbered from
 * `reads` + 1; returns the last number. */
uint64_t rivals_try(struct cluster *cluster, struct nk_prng *prng, size_t group, raft_id leader,
                    uint64_t reads);
