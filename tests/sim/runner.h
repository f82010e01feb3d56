#pragma once

/* Runs batches of seeds and reports the results. */

#include "tests/sim/cluster/tier3.h"

struct run_command {
    /* Tier 1 runs Raft groups, tier 2 runs shardhosts, and tier 3 runs entire clusters. */
    uint64_t tier;
    uint64_t first;
    uint64_t count;

    /* The number of parallel processes. */
    uint64_t jobs;
    bool keep_going;
    bool backups;
    bool directed;
    bool print_hashes;

    /* If set, each seed runs twice and the traces are compared. */
    bool twice;

    /* A comma-separated list of checks, one of which must fail. If this is NULL, no check may
     * fail. */
    const char *expected;
    const char *seeds_file;

    /* The name of the injected bug, or NULL. */
    const char *bug;
    struct sim_options options;
};

/* Both functions return the exit status, which is 0 on success, 1 on failure and 2 if the seeds
 * could not be run. */
int run_seeds(const struct run_command *command);
int run_seeds_file(const struct run_command *command);
