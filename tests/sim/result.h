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
