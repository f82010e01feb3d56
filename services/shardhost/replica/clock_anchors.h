#pragma once

/* Persists a clock anchor for each replica. An anchor is a log time paired with a reading of this
 * node's wall clock at the same moment. After a restart, log time is estimated by adding the wall
 * clock time that has elapsed since the anchor. Both readings come from the same clock, so a
 * constant error in that clock has no effect.
 *
 * Anchors are stored in meta/shardhost. A missing or corrupt
 * anchor can only delay expiry, so read and write errors are ignored. All functions run on the
 * event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Reads the anchors from the disk. Must be called before the first replica is opened. */
void clock_anchors_open(struct host *host);

/* Frees the anchors, if they were opened. No write may be in progress. */
void clock_anchors_close(struct host *host);

/* Estimates the log time of a newly opened replica from its anchor, and stores the estimate in the
 * replica's log clock. */
void clock_anchors_restore(struct replica *replica);

/* Returns how far the wall clock from which the estimates were derived is ahead of the lower median
 * of the current clocks, or 0 if it is not ahead. The estimates may be too high by that much. */
uint64_t clock_anchors_excess_ms(const struct host *host);

/* Starts a background write if an anchor no longer matches the clock of its replica. That happens
 * after elections and when the wall clock is set. Takes time proportional to the number of
 * shards. */
void clock_anchors_save(struct host *host);
