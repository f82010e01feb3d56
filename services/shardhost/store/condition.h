#pragma once

/* Something that makes a host a bad leader and may come and go: a disk that is slow or full, a loop
 * that is late, a slow link.
 *
 * It begins at once and ends only after RECOVERY_US without a sign of it, with a sign that all is
 * well: so leaderships do not go back and forth, and a disk that is not used stays slow.  Times are
 * nk_mono_us. */

#include <stdbool.h>
#include <stdint.h>

#define CONDITION_LEASE_SHARE 4 /* what takes more than a quarter of raft.lease_ms is slow */

struct condition {
    uint64_t seen_us;  /* the last sign of it; 0: there is none */
    uint64_t delay_us; /* condition_observe_delay: what slow calls took lately, see condition.c */
    uint64_t noted_us; /* when that was brought up to date */
};

static inline bool condition_is_active(const struct condition *condition)
{
    return condition->seen_us != 0;
}

/* A sign of it, or a sign that all is well. */
void condition_observe(struct condition *condition, uint64_t now_us, bool bad);

/* A call has taken `took_us`.  One that takes a second is a sign of trouble, and so are shorter
 * ones above `slow_us` that take more than half of the time together. */
void condition_observe_delay(struct condition *condition, uint64_t now_us, uint64_t took_us,
                             uint64_t slow_us);
