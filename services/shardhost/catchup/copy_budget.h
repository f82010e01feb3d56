#pragma once

/* Enforces placement.max_concurrent_copies for the repairs that a host starts, the snapshots that
 * it sends, and the snapshots that it fetches. Each of the three has its own budget.
 *
 * A large shard counts as one copy. A smaller shard counts as a fraction of a copy, because round
 * trips rather than bandwidth determine how long its copy takes. A zero-initialized budget is
 * empty. A budget must be used only on the event loop thread. */

#include "common/base/units.h"
#include "common/config/config.h"

/* A shard is charged its size, clamped to this range. The maximum corresponds to one copy. */
#define COPY_CHARGE_BYTES_MIN ((uint64_t)(512 * NK_KIB))
#define COPY_CHARGE_BYTES_MAX ((uint64_t)(16 * NK_MIB))

struct copy_budget {
    uint64_t charged_bytes;
};

/* Returns whether another copy may start. The result does not depend on the size of that copy,
 * because a steady supply of small shards would otherwise starve a large one. */
static inline bool copy_budget_admits(const struct copy_budget *budget,
                                      const struct nk_config *config)
{
    return budget->charged_bytes < config->placement.max_concurrent_copies * COPY_CHARGE_BYTES_MAX;
}

/* Returns the budget to charge for a new copy, or NULL if the copy must wait. A move waits for all
 * other copies, but a repair waits only for other repairs. The moves in progress are not
 * interrupted for a repair, because they would lose their work. */
static inline struct copy_budget *copy_budget_select(struct copy_budget *repairs,
                                                     struct copy_budget *moves, bool is_move,
                                                     const struct nk_config *config)
{
    struct copy_budget used = {repairs->charged_bytes + (is_move ? moves->charged_bytes : 0)};
    if (!copy_budget_admits(&used, config)) {
        return NULL;
    }
    return is_move ? moves : repairs;
}

/* Charges a copy to the budget and returns the charge, which is never 0. */
static inline uint64_t copy_budget_acquire(struct copy_budget *budget, uint64_t size_bytes)
{
    uint64_t charge =
        nk_min_u64(nk_max_u64(size_bytes, COPY_CHARGE_BYTES_MIN), COPY_CHARGE_BYTES_MAX);
    budget->charged_bytes += charge;
    return charge;
}

/* Releases the amount in *charge and sets it to 0. */
static inline void copy_budget_release(struct copy_budget *budget, uint64_t *charge)
{
    budget->charged_bytes -= *charge;
    *charge = 0;
}
