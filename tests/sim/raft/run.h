#pragma once

/* Tier 1 runs Raft groups under random faults.
 *
 * The properties in invariants.h and network.h must hold throughout. After the faults stop, every
 * group must elect a leader and commit, all members must catch up, and the idle groups must stop
 * sending messages. */

#include <stdbool.h>

#include "tests/sim/result.h"

void tier1_run_seed(uint64_t seed, bool trace, struct sim_result *out_result);
