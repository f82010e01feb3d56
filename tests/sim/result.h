#pragma once

/* The result of running one seed. */

#include <stdint.h>

struct sim_result {
    /* The name of the check that failed, or NULL on success. */
    const char *check;
    char failure[1280];
    uint64_t trace_hash;
    uint64_t events;
};

#define SIM_COVERAGE_MAX 256

/* The number of times that each event of a scenario has occurred in a batch of seeds. The scenario
 * defines the meaning of the indexes. */
struct sim_coverage {
    uint64_t counts[SIM_COVERAGE_MAX];
};
