/* Derives the timeouts for a member from its round-trip time. README.md has examples. */
#include "internal.h"

/* The probe timeout in round trips. An encrypted ping to a process that has restarted takes four
 * round trips (see common/secret/README.md), and one more is added as a safety margin. */
#define PROBE_ROUND_TRIPS    5

/* The upper bound of the probe timeout. It limits the effect of a late ack from a process that was
 * paused. */
#define PROBE_TIMEOUT_MAX_US (5 * NK_US_PER_SEC)

uint64_t swim_ack_timeout_us(const struct swim_entry *entry)
{
    return nk_max_u64(SWIM_ACK_TIMEOUT_US, nk_round_trip_get(&entry->round_trip) * 3 / 2);
}

uint64_t swim_probe_timeout_us(const struct swim *swim, const struct swim_entry *entry)
{
    if (!entry->round_trip.measured) {
        return swim->first_response_us;
    }
    uint64_t timeout_us = PROBE_ROUND_TRIPS * nk_round_trip_get(&entry->round_trip);
    return nk_min_u64(nk_max_u64(timeout_us, SWIM_PERIOD_US), PROBE_TIMEOUT_MAX_US);
}

/* The suspect must first learn of the suspicion, so refuting can take as long as two probes. */
uint64_t swim_suspicion_timeout_us(const struct swim *swim, const struct swim_entry *entry)
{
    if (!entry->round_trip.measured) {
        return SWIM_SUSPICION_US;
    }
    return nk_max_u64(SWIM_SUSPICION_US, 2 * swim_probe_timeout_us(swim, entry));
}
