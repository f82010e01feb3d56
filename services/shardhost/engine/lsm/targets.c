/* Level targets are computed dynamically, starting from the last level.
 *
 * Merging data into a level that is r times as large writes 1 + r bytes per byte. The ratios of all
 * steps from a batch of level-0 tables to the last level multiply to a given number, so their sum
 * is smallest if they are equal. The targets therefore use the smallest common ratio that spans the
 * distance, up to `fanout`. If every ratio were `fanout`, a new base level would be no larger than
 * one batch, and would save no writes until the database had grown several times larger.
 *
 * Obsolete records in the upper levels add at most 1 / (r - 1) to the size on disk. The ratio is
 * small only if the database holds few batches, and approaches `fanout` as the database grows. */

#include "services/shardhost/engine/lsm/targets.h"

#include "common/base/assert.h"

/* The input size of a level-0 compaction is assumed to be at least 1/BATCH_SHARE_MIN of
 * table_bytes, so that very small flushes do not create levels of very small tables. */
#define BATCH_SHARE_MIN 16

/* A second level is added when the first holds about four batches. One level then writes 1 + 4
 * bytes per byte, and so do two levels with a ratio of 2, because the upper one is half full on
 * average. A further level is added each time the database has grown by a factor of `fanout`.
 *
 * Equally loaded databases would all add a level at the same time, and would from then on merge it
 * down in waves. The threshold therefore varies among them, within a range of similar cost. */
static const uint64_t one_level_batches_max[] = {4, 5, 3, 6};

#define RATIO_MIN 2

/* Returns the smallest ratio with which `level_count` levels hold `batches` batches. */
static uint64_t common_ratio(const struct lsm_pick_settings *settings, uint64_t batches,
                             uint32_t level_count)
{
    uint64_t ratio = RATIO_MIN;
    for (; ratio < settings->fanout; ratio++) {
        uint64_t capacity = 1;
        for (uint32_t i = 0; i < level_count; i++) {
            capacity *= ratio;
        }
        if (capacity >= batches) {
            break;
        }
    }
    return ratio;
}

void lsm_targets_of(const struct lsm_pick_settings *settings,
                    const uint64_t level_bytes[LSM_LEVEL_COUNT], uint64_t batch_bytes,
                    uint32_t stagger, struct lsm_targets *out_targets)
{
    NK_ASSERT(settings->fanout >= 2);
    NK_ASSERT(settings->level_count >= 2);
    NK_ASSERT(settings->level_count <= LSM_LEVEL_COUNT);
    struct lsm_targets targets = {.bottom = settings->level_count - 1};

    /* The first non-empty level below level 0, or the last level. */
    uint32_t first = targets.bottom;
    uint64_t largest = 0;
    for (uint32_t i = 1; i < LSM_LEVEL_COUNT; i++) {
        if (level_bytes[i] > 0) {
            first = largest == 0 ? i : first;
            targets.bottom = i > targets.bottom ? i : targets.bottom;
            largest = nk_max_u64(largest, level_bytes[i]);
        }
    }

    /* The levels from `needed` on hold data. While the batch size is unknown, these are the current
     * levels with the largest targets, so that a restart causes no compactions. */
    uint32_t needed = first;
    uint64_t ratio = RATIO_MIN;
    if (batch_bytes > 0) {
        uint64_t batch = nk_max_u64(batch_bytes, settings->table_bytes / BATCH_SHARE_MIN);
        uint64_t batches = (largest + batch - 1) / batch;
        needed = targets.bottom;

        /* The remainder of this division already staggers level 0. */
        size_t variant = stagger / settings->l0_trigger % NK_COUNT_OF(one_level_batches_max);
        for (uint64_t capacity = one_level_batches_max[variant]; needed > 1 && capacity < batches;
             capacity *= settings->fanout) {
            needed--;
        }
        ratio = common_ratio(settings, batches, targets.bottom - needed + 1);
    }

    /* New data must not skip a level that is no longer needed, so that level is emptied first. */
    targets.base = first < needed ? first : needed;
    uint64_t target = largest;
    for (uint32_t i = targets.bottom; i >= targets.base; i--) {
        targets.bytes[i] = i >= needed ? nk_max_u64(target, 1) : 1;
        target /= ratio;
    }
    *out_targets = targets;
}
