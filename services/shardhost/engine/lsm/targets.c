/* Level targets are computed dynamically, starting from the last level.
 *
 * The last level holds most of the data, and the target of each level above it is smaller by a
 * factor of `fanout`. With the default fanout, obsolete data in the upper levels therefore adds at
 * most about a ninth to the size on disk.
 *
 * The number of levels is chosen to minimize write amplification. Compacting a batch of level-0
 * tables into a base level that is x times as large writes 1 + x bytes per input byte. An
 * additional level costs about 1 + fanout per byte and shrinks the base level by a factor of
 * `fanout`, so it pays off at about x = fanout + 2. The base level may therefore grow to `fanout`
 * batches before a level is added above it. A small shard uses only level 0 and the last level. */

#include "services/shardhost/engine/lsm/targets.h"

#include "common/base/assert.h"

/* The input size of a level-0 compaction is assumed to be at least 1/BATCH_SHARE_MIN of
 * table_bytes, so that very small flushes do not create levels of very small tables. */
#define BATCH_SHARE_MIN 16

void lsm_targets_of(const struct lsm_pick_settings *settings,
                    const uint64_t level_bytes[LSM_LEVEL_COUNT], uint64_t batch_bytes,
                    struct lsm_targets *out_targets)
{
    NK_ASSERT(settings->fanout >= 2);
    NK_ASSERT(settings->level_count >= 2);
    NK_ASSERT(settings->level_count <= LSM_LEVEL_COUNT);
    struct lsm_targets targets = {.bottom = settings->level_count - 1};

    /* The first non-empty level below level 0. */
    uint32_t first = 0;
    uint64_t largest = 0;
    for (uint32_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        if (level_bytes[i] > 0) {
            first = first == 0 ? i : first;
            targets.bottom = i > targets.bottom ? i : targets.bottom;
            largest = nk_max_u64(largest, level_bytes[i]);
        }
    }
    targets.base = first == 0 ? targets.bottom : first;
    uint64_t target = largest;
    for (uint32_t i = targets.bottom; i > targets.base; i--) {
        targets.bytes[i] = target;
        target = nk_max_u64(target / settings->fanout, 1);
    }
    uint64_t batch = nk_max_u64(batch_bytes, settings->table_bytes / BATCH_SHARE_MIN);
    while (batch_bytes > 0 && targets.base > 1 && target / settings->fanout > batch) {
        targets.bytes[targets.base] = target;
        targets.base--;
        target /= settings->fanout;
    }
    targets.bytes[targets.base] = nk_max_u64(target, 1);
    *out_targets = targets;
}

uint64_t lsm_debt_of(const struct lsm_pick_settings *settings, const struct lsm_targets *targets,
                     const uint64_t level_bytes[LSM_LEVEL_COUNT], size_t l0_count)
{
    uint64_t debt = 0;

    /* The number of bytes that the levels above will push into the current level. */
    uint64_t arriving = 0;
    if (l0_count >= settings->l0_trigger) {
        arriving = level_bytes[0];
        debt += level_bytes[0] + level_bytes[targets->base];
    }
    for (uint32_t i = targets->base; i < targets->bottom; i++) {
        uint64_t bytes = level_bytes[i] + arriving;
        arriving = bytes > targets->bytes[i] ? bytes - targets->bytes[i] : 0;
        /* Each byte that moves down is merged with existing data in the next level, in proportion
         * to the size ratio of the two levels. */
        uint64_t size_ratio = level_bytes[i + 1] / nk_max_u64(bytes, 1);
        debt += arriving * (1 + nk_min_u64(size_ratio, 2 * (uint64_t)settings->fanout));
    }
    return debt;
}
