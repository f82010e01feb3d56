#pragma once

/* Detects copies that make no progress, and remembers their targets so that repairs and moves can
 * avoid them. README.md describes the rules under "Stalled copies". All functions must be called on
 * the event loop thread. */

#include "common/placement/placement.h"

struct host;
struct replica;

void stalled_copies_open(struct host *host);
void stalled_copies_close(struct host *host);

/* Updates the progress of the most recently added learner that has not caught up. Returns the
 * learner's store if the copy has stalled, and otherwise 0. This host must lead the group, and
 * `current` must describe it. If `is_urgent` is set, an unreachable learner has at most the
 * minimum grace period. */
uint64_t stalled_copies_review(struct replica *replica, const struct placement_plan *current,
                               bool is_urgent);

/* Handles an untrusted report that `store` is making progress with the snapshot of a shard. */
void stalled_copies_receive_progress(struct host *host, uint64_t store, uint32_t shard);

/* Discards the progress of the group's copy. Must be called when the leadership changes. */
void stalled_copies_reset(struct replica *replica);

/* Records that a stalled copy to `store` has been canceled. Starts to avoid the store, unless this
 * host's flush was the cause. */
void stalled_copies_record_cancellation(struct replica *replica, uint64_t store);

/* Returns whether this host must not start a copy to the store. */
bool stalled_copies_avoid(const struct host *host, uint64_t store);
