#pragma once

/* Bounds on a counter to which every request adds 1. */

#include "tests/sim/cluster/data_api/actor.h"

struct tally {
    /* The number of requests that have been acknowledged. */
    int64_t certain;

    /* `certain`, plus the requests that are in progress or whose outcome is unknown. */
    int64_t possible;
};

static inline void tally_begin(struct tally *tally)
{
    tally->possible++;
}

static inline void tally_finish(struct tally *tally, enum outcome outcome)
{
    tally->certain += outcome == OUTCOME_OK;
    tally->possible -= outcome == OUTCOME_REJECTED || outcome == OUTCOME_NO_EFFECT;
}

/* Fails the `counter` check unless `value` is possible now and at least `floor`, which is derived
 * from `certain` at the start of the request that returned the value. */
static inline void tally_check(struct sim_world *world, const struct tally *tally, const char *key,
                               int64_t floor, int64_t value)
{
    if (value < floor || value > tally->possible) {
        sim_fail(world, SIM_CHECK_COUNTER,
                 "%s is %" PRId64 ", but must be between %" PRId64 " and %" PRId64, key, value,
                 floor, tally->possible);
    }
}
