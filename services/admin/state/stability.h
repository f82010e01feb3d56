#pragma once

/* Counts the recent interruptions of this node's admin process. The process advertises the result,
 * so that a stable process on another node becomes active instead of one that keeps restarting or
 * hanging. All functions must be called on the event loop thread. */

#include "common/env/env.h"

struct stability {
    /* The length of the latest series of interruptions, and the wall clock time of its end. */
    uint32_t interruptions;
    uint64_t interrupted_ms;
};

/* Loads the count, and saves it after adding this start. Blocks on the disk. Errors are ignored,
 * because a process that cannot count its restarts is still able to work. */
void stability_record_start(struct stability *stability, const struct nk_meta *meta,
                            uint64_t wall_ms);

/* Counts an interruption of the running process, such as the loss of its gossip lease. */
void stability_record_interruption(struct stability *stability, uint64_t wall_ms);

/* Returns the value for nk_cluster_member.instability. The first start and a single restart count
 * as 0, so that routine maintenance does not change which process is active. A longer series
 * counts as 1 once it has ended. */
uint32_t stability_rank(const struct stability *stability, uint64_t wall_ms);
