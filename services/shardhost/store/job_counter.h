#pragma once

/* Counts the worker jobs in progress, so that a graceful shutdown can wait for them. All functions
 * must be called on the event loop thread. */

#include <stddef.h>

#include "common/base/assert.h"

struct job_counter {
    size_t running;
};

/* Records that a job has been submitted. Its `done` callback must call job_counter_end. */
static inline void job_counter_begin(struct job_counter *jobs)
{
    jobs->running++;
}

static inline void job_counter_end(struct job_counter *jobs)
{
    NK_ASSERT(jobs->running > 0);
    jobs->running--;
}
