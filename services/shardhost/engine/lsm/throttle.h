#pragma once

/* Limits the write rate while flushes or compactions are falling behind. Must be used only on the
 * event loop thread. */

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

/* A leaky bucket. The engine has one for the compaction debt and one for memtable memory. */
struct lsm_throttle {
    /* Set while writes are being throttled. Writes are charged to the bucket only in this state. */
    bool active;

    /* The number of charged bytes that have not yet leaked out of the bucket. */
    uint64_t owed_bytes;

    /* The time at which owed_bytes was last reduced. */
    uint64_t leaked_us;

    /* The smoothed rate of background work in bytes per second, or 0 if it is unknown. */
    uint64_t rate;

    /* The length of the period over which `rate` is averaged. */
    uint64_t measured_us;

    /* The cumulative number of bytes that background work had processed at sampled_us. */
    uint64_t drained;
    uint64_t sampled_us;
};

/* Charges a write to the bucket. */
static inline void lsm_throttle_charge(struct lsm_throttle *throttle, size_t bytes)
{
    if (throttle->active) {
        throttle->owed_bytes += bytes;
    }
}

/* Updates the rate estimate. `drained` is the cumulative number of bytes that background work has
 * processed. */
void lsm_throttle_sample(struct lsm_throttle *throttle, uint64_t drained, uint64_t now_us);

/* Returns the time needed to drain the bucket and `pending_bytes`, in microseconds. Writes are not
 * throttled at a `pressure` of 0 or less, and are stopped at 1000 or more. */
uint64_t lsm_throttle_wait_us(struct lsm_throttle *throttle, int64_t pressure, uint64_t rate_min,
                              size_t pending_bytes, uint64_t now_us);
