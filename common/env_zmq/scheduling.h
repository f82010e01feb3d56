#pragma once

/* Switches the threads of the process to SCHED_BATCH (see sched(7)) while the event loop is under
 * sustained load, and back to SCHED_OTHER afterward. README.md gives the reasons. The functions
 * must be called on the event loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* All fields are private. */
struct scheduling {
    /* Whether the process was started with the default policy. */
    bool enabled;
    bool batching;

    /* The end of the current measurement period, and the counts within that period. */
    uint64_t period_end_us;
    size_t event_count;
    size_t loaded_iteration_count;
};

/* Initializes the state. A policy that the operator has chosen for the process is never changed. */
void scheduling_init(struct scheduling *scheduling);

/* Records an iteration that handled `event_count` frames, jobs and wakeups, and changes the policy
 * if necessary. `now_us` is the monotonic time. Failures are ignored, because the policy affects
 * only performance. */
void scheduling_update(struct scheduling *scheduling, size_t event_count, uint64_t now_us);
