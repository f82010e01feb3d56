#pragma once

/* What one fault may do to a healthy group.
 *
 *   the leader's process dies, or its store cannot send, or not receive, or neither:
 *                another replica leads and commits soon, although the fault lasts
 *   a follower was cut off, hears from its leader late, or its process restarts:
 *                the leader leads on in the same term, and the follower finds it
 *   all disks are slow, and the leader dies:
 *                another replica leads at last, however long a sync takes */

#include "tests/sim/raft/cluster.h"
#include "common/base/prng.h"

/* Tries some of that on group 0, which must have settled.  Returns the claim that failed; NULL:
 * none. */
const char *single_fault_try(struct cluster *cluster, struct nk_prng *prng);
