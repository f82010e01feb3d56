#pragma once

/* Estimates the round-trip time of a network path as the minimum of the recent samples.
 *
 * A minimum ignores replies that were delayed by a busy or paused process, so timeouts that are
 * derived from it stay short on a LAN. The estimate decreases immediately and increases within two
 * periods. It does not change while there are no samples.
 *
 * A zeroed struct is valid. All times use one unit, which the caller chooses, and `now` is read
 * from a monotonic clock. The functions are pure and do not allocate. */

#include <stdint.h>

/* The longest round-trip time expected on a LAN. Timeouts that must stay constant on a LAN subtract
 * this value from the measured round-trip time. */
#define NK_LAN_ROUND_TRIP_US ((uint64_t)10000)

struct nk_round_trip {
    bool measured;
    uint64_t period_start;

    /* The smallest samples of the current period and of the previous one. */
    uint64_t current;
    uint64_t previous;
};

/* Records a sample. The caller passes the same `period` in every call. */
void nk_round_trip_add(struct nk_round_trip *round_trip, uint64_t sample, uint64_t now,
                       uint64_t period);

/* Returns the estimate, or 0 before the first sample. */
uint64_t nk_round_trip_get(const struct nk_round_trip *round_trip);
