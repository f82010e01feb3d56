#pragma once

/* Limits the snapshots that a host sends, or fetches, at the same time. The limit is on bytes and
 * on the number of snapshots, so that hundreds of small shards are copied concurrently while large
 * ones take turns. A zero-initialized budget is empty. It must be used only on the event loop
 * thread. */

#include "common/base/units.h"

#define SNAPSHOT_COUNT_MAX        ((size_t)256)

/* A snapshot is charged its size up to this amount, so that one large snapshot never uses up the
 * whole budget. */
#define SNAPSHOT_CHARGE_BYTES_MAX ((uint64_t)(16 * NK_MIB))

struct snapshot_budget {
    size_t count;
    uint64_t bytes;
};

/* Returns whether another snapshot may start. The result does not depend on the size of that
 * snapshot, because a steady supply of small snapshots would otherwise starve a large one. */
static inline bool snapshot_budget_admits(const struct snapshot_budget *budget, uint64_t bytes_max)
{
    return budget->count < SNAPSHOT_COUNT_MAX && budget->bytes < bytes_max;
}

/* Charges a snapshot and returns the amount, which is never 0. A `size_bytes` of 0 means that the
 * size is unknown, and counts as large. */
static inline uint64_t snapshot_budget_acquire(struct snapshot_budget *budget, uint64_t size_bytes)
{
    uint64_t charge = size_bytes == 0 ? SNAPSHOT_CHARGE_BYTES_MAX
                                      : nk_min_u64(size_bytes, SNAPSHOT_CHARGE_BYTES_MAX);
    budget->count++;
    budget->bytes += charge;
    return charge;
}

/* Releases the amount in *charge and sets it to 0. Does nothing if it is 0 already. */
static inline void snapshot_budget_release(struct snapshot_budget *budget, uint64_t *charge)
{
    budget->count -= *charge != 0;
    budget->bytes -= *charge;
    *charge = 0;
}
