#pragma once

/* Reviews the groups that this host leads at regular intervals, in order to repair them
 * (replica_repair.h) and to balance their leaders (leader_balance.h).
 *
 * The review is level-triggered. It derives the next step from the present state of each group, so
 * a missed event only causes a delay. All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;
struct replica;

void group_review_open(struct host *host);
void group_review_close(struct host *host);

/* Reviews the groups if a review is due. Returns UINT64_MAX, because other modules can advance the
 * deadline that group_review_next_us reports. */
uint64_t group_review_tick(struct host *host);

/* Returns the monotonic time in microseconds of the next review, or UINT64_MAX during shutdown. */
uint64_t group_review_next_us(const struct host *host);

/* Schedules a review within a second. Call it after an event that may require a repair. */
void group_review_wake(struct host *host);

/* Schedules a review for the next event loop iteration. */
void group_review_wake_now(struct host *host);

/* Resets the replica's repair and move state after a change of term or leadership. */
void group_review_leadership_changed(struct replica *replica, bool new_term);
