#pragma once

/* Tracks an intermittent condition that makes a host unsuitable as a leader, such as a slow or full
 * disk, a delayed event loop or a slow link.
 *
 * A condition becomes active at its first symptom. It is cleared by a healthy observation made at
 * least NK_CALM_PERIOD_MS after the last symptom. This prevents leader flapping, and ensures that a
 * slow disk is not considered healthy merely because it is idle. Times come from nk_mono_us. */

#include <stdint.h>

/* An operation is slow if it takes longer than raft.lease_ms divided by this value. */
#define CONDITION_LEASE_SHARE 4

struct condition {
    /* The time of the last symptom, or 0 if the condition is inactive. */
    uint64_t last_symptom_us;

    /* The time recently spent in slow calls, as computed by condition_observe_delay. */
    uint64_t delay_us;

    /* When delay_us was last updated. */
    uint64_t updated_us;
};

static inline bool condition_is_active(const struct condition *condition)
{
    return condition->last_symptom_us != 0;
}

/* Records a symptom if `bad` is set, or a healthy observation otherwise. */
void condition_observe(struct condition *condition, uint64_t now_us, bool bad);

/* Records a call that took `took_us`. A call of a second or more is a symptom. Calls longer than
 * `slow_us` are also a symptom if together they take more than half of the elapsed time. */
void condition_observe_delay(struct condition *condition, uint64_t now_us, uint64_t took_us,
                             uint64_t slow_us);

/* Returns whether the condition is active and a single healthy observation would clear it. */
bool condition_awaits_recovery(const struct condition *condition, uint64_t now_us);
