#pragma once

/* Defines how long a copy of a large shard is preserved while it makes no progress, for example
 * during an outage of the link to its target. Leaders and the planner both use this definition.
 *
 * A cancellation discards the copied data, so the grace period is about as long as repeating the
 * copy would take. A small shard has no grace period, because copying it to another node is faster
 * than waiting. */

#include "common/base/units.h"

#define COPY_GRACE_SHARD_BYTES_MIN ((uint64_t)(16 * NK_MIB))

/* The assumed rate of a copy, which is half of the default rate limit for snapshots. */
#define COPY_GRACE_BYTES_PER_S     ((uint64_t)(32 * NK_MIB))
#define COPY_GRACE_S_MIN           60
#define COPY_GRACE_S_MAX           600

/* Returns the grace period for a shard of the given size, or 0 if the shard is small. */
static inline uint64_t copy_grace_us(uint64_t shard_bytes)
{
    uint64_t seconds = nk_max_u64(shard_bytes / COPY_GRACE_BYTES_PER_S, COPY_GRACE_S_MIN);
    return shard_bytes < COPY_GRACE_SHARD_BYTES_MIN
               ? 0
               : nk_min_u64(seconds, COPY_GRACE_S_MAX) * NK_US_PER_SEC;
}
