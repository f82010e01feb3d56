#pragma once

/* One run of whole Raft groups under faults drawn from a seed.
 *
 * While it lasts, the claims of truth.h and network.h hold.  When the faults end, each group gets a
 * leader that commits, and all members catch up; after that it is silent. */

#include <stdbool.h>

#include "tests/sim/result.h"

void consensus_run(uint64_t seed, bool trace, struct sim_result *out_result);
