#include "round_trip.h"

#include "units.h"

void nk_round_trip_add(struct nk_round_trip *round_trip, uint64_t sample, uint64_t now,
                       uint64_t period)
{
    if (!round_trip->measured) {
        *round_trip = (struct nk_round_trip){true, now, sample, sample};
    } else if (now - round_trip->period_start >= period) {
        *round_trip = (struct nk_round_trip){true, now, sample, round_trip->current};
    } else {
        round_trip->current = nk_min_u64(round_trip->current, sample);
    }
}

uint64_t nk_round_trip_get(const struct nk_round_trip *round_trip)
{
    return nk_min_u64(round_trip->current, round_trip->previous);
}
