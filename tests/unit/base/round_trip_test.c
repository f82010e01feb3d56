#include <criterion/criterion.h>

#include "common/base/round_trip.h"

#define PERIOD 1000

TestSuite(base_round_trip, .timeout = 10);

/* Adds the same sample every 100 time units in [from, to). */
static void add_samples(struct nk_round_trip *round_trip, uint64_t sample, uint64_t from,
                        uint64_t to)
{
    for (uint64_t now = from; now < to; now += 100) {
        nk_round_trip_add(round_trip, sample, now, PERIOD);
    }
}

Test(base_round_trip, decreases_immediately)
{
    struct nk_round_trip round_trip = {0};
    cr_expect_eq(nk_round_trip_get(&round_trip), 0);
    nk_round_trip_add(&round_trip, 500, 7, PERIOD);
    cr_expect_eq(nk_round_trip_get(&round_trip), 500);
    nk_round_trip_add(&round_trip, 2, 8, PERIOD);
    cr_expect_eq(nk_round_trip_get(&round_trip), 2);
}

Test(base_round_trip, rises_within_two_periods)
{
    struct nk_round_trip round_trip = {0};
    add_samples(&round_trip, 1, 0, 100);
    add_samples(&round_trip, 300, 100, 2 * PERIOD);
    cr_expect_eq(nk_round_trip_get(&round_trip), 1);
    add_samples(&round_trip, 300, 2 * PERIOD, 2 * PERIOD + 100);
    cr_expect_eq(nk_round_trip_get(&round_trip), 300);
}

Test(base_round_trip, ignores_samples_delayed_by_a_pause)
{
    struct nk_round_trip round_trip = {0};
    add_samples(&round_trip, 1, 0, 3 * PERIOD);
    nk_round_trip_add(&round_trip, 60 * PERIOD, 63 * PERIOD, PERIOD);
    cr_expect_eq(nk_round_trip_get(&round_trip), 1);
}
