#pragma once

/* The scenarios of `norikv-sim --tier 1 --directed`. Each one builds a specific partition that
 * random faults rarely produce. The seed selects the scenario and varies its timing. */

#include <stdbool.h>

#include "tests/sim/result.h"

void directed_run_seed(uint64_t seed, bool trace, struct sim_result *out_result);
