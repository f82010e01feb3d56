#pragma once

/* Defines when a replica is caught up. Leaders, the placement loop and the health checks all use
 * this definition.
 *
 * The lag of a replica is the time since the leader last had no entry that the replica has yet to
 * apply. Persisting an entry is not sufficient, because a new leader must first apply its backlog.
 *
 * The lag is not measured in entries, because a replica that keeps up with a busy shard is always
 * behind by the entries of one round trip, which can be thousands. */

#include "common/base/units.h"

/* The maximum lag of a caught-up replica on a link without delay. */
#define CAUGHT_UP_LAG_US            (5 * NK_US_PER_SEC)

/* A longer link delay does not extend the limit any further. */
#define CAUGHT_UP_LINK_DELAY_US_MAX (5 * NK_US_PER_SEC)

/* Returns the lag that is tolerated in addition to CAUGHT_UP_LAG_US if the leader's entries are
 * queued for `link_delay_us` on their way to the replica. */
static inline uint64_t caught_up_link_allowance_us(uint64_t link_delay_us)
{
    return 2 * nk_min_u64(link_delay_us, CAUGHT_UP_LINK_DELAY_US_MAX);
}

static inline bool caught_up_within_limit(uint64_t lag_us, uint64_t link_delay_us)
{
    return lag_us <= CAUGHT_UP_LAG_US + caught_up_link_allowance_us(link_delay_us);
}
