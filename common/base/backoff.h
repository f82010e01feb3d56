#pragma once

/* Exponential backoff for retries. The caller counts the attempts, and delays use the unit of the
 * arguments. */

#include "common/base/prng.h"

/* The time after the last symptom at which an intermittent fault of a node is considered over. */
#define NK_CALM_PERIOD_MS ((uint64_t)30000)

/* Returns `initial` doubled `attempt` times, capped at `max`. The first retry is attempt 0. The
 * computation cannot overflow, so the caller need not limit `attempt`. */
static inline uint64_t nk_backoff(uint64_t initial, uint64_t max, uint64_t attempt)
{
    return attempt >= 64 || initial > max >> attempt ? max : initial << attempt;
}

/* Returns a random delay between half of nk_backoff() and its full value, so that clients that
 * failed at the same time do not retry at the same time. */
static inline uint64_t nk_backoff_jittered(uint64_t initial, uint64_t max, uint64_t attempt,
                                           struct nk_prng *prng)
{
    uint64_t delay = nk_backoff(initial, max, attempt);
    return nk_prng_between(prng, delay / 2, delay);
}
