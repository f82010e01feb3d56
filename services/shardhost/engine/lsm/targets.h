#pragma once

/* Computes the target size of each level from the current sizes. See targets.c for the
 * rationale. */

#include "services/shardhost/engine/lsm/version.h"

/* The compaction options, with defaults applied. */
struct lsm_pick_settings {
    uint32_t fanout;
    uint32_t level_count;

    /* The number of level-0 tables that triggers a compaction. Must not exceed l0_slowdown. */
    uint32_t l0_trigger;
    uint32_t l0_slowdown;
    uint64_t table_bytes;
};

struct lsm_targets {
    /* The level that level 0 is compacted into. All levels in between are empty. */
    uint32_t base;

    /* The last level. */
    uint32_t bottom;

    /* The target sizes of the levels from `base` to `bottom`, and 0 for the other levels. */
    uint64_t bytes[LSM_LEVEL_COUNT];
};

/* Computes the targets from the current size of each level, ignoring level_bytes[0]. `batch_bytes`
 * is the typical input size of a level-0 compaction, which is l0_trigger flushes, or 0 if it is
 * unknown. See struct lsm_pick_input for `stagger`. */
void lsm_targets_of(const struct lsm_pick_settings *settings,
                    const uint64_t level_bytes[LSM_LEVEL_COUNT], uint64_t batch_bytes,
                    uint32_t stagger, struct lsm_targets *out_targets);
