#pragma once

/* Limits the number and the total size of the snapshots that a host sends or fetches concurrently.
 * Hundreds of small shards can therefore be copied at once, but only a few large shards. A
 * zero-initialized budget is empty. A budget must be used only on the event loop thread. */

#include "common/base/units.h"

#define SNAPSHOT_COUNT_MAX        ((size_t)256)

/* The maximum number of bytes that one snapshot is charged to the budget, so that a large snapshot
 * never uses up the whole budget. */
#define SNAPSHOT_CHARGE_BYTES_MAX ((uint64_t)(16 * NK_MIB))

struct copy_budget {
    size_t count;
    uint64_t bytes;
};

/* Returns whether another snapshot may start. The result does not depend on the size of that
 * snapshot, because a steady supply of small snapshots would otherwise starve a large one. */
static inline bool copy_budget_admits(const struct copy_budget *budget, uint64_t bytes_max)
{
    return budget->count < SNAPSHOT_COUNT_MAX && budget->bytes < bytes_max;
}

/* Charges a snapshot to the budget and returns the number of bytes charged, which is never 0. A
 * `size_bytes` of 0 means that the size is unknown, in which case the maximum is charged. */
static inline uint64_t copy_budget_acquire(struct copy_budget *budget, uint64_t size_bytes)
{
    uint64_t charge = size_bytes == 0 ? SNAPSHOT_CHARGE_BYTES_MAX
                                      : nk_min_u64(size_bytes, SNAPSHOT_CHARGE_BYTES_MAX);
    budget->count++;
    budget->bytes += charge;
    return charge;
}

/* Releases the amount in *charge and sets it to 0. Does nothing if it is 0 already. */
static inline void copy_budget_release(struct copy_budget *budget, uint64_t *charge)
{
    budget->count -= *charge != 0;
    budget->bytes -= *charge;
    *charge = 0;
}
