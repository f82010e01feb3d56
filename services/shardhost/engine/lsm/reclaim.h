#pragma once

/* Estimates how much space expired records occupy and when reclaiming it justifies a compaction.
 * The estimates use only table metadata and never access the disk. */

#include "services/shardhost/engine/lsm/table.h"

/* The maximum number of bytes that a compaction may write for each byte that it reclaims. The
 * limit rises from the first value to the last as the disk fills up. An idle disk may spend about
 * as many writes on removing a record as a very large database spends on storing it. */
#define LSM_RECLAIM_COST_MAX       3
#define LSM_RECLAIM_COST_MAX_IDLE  20
#define LSM_RECLAIM_COST_MAX_SHORT 30

/* Estimates the number of records in the table that have expired at `time_ms`, assuming that expiry
 * times are uniformly distributed, except for those of short-lived ephemeral records. */
uint64_t lsm_reclaim_expired(const struct lsm_table_meta *meta, uint64_t time_ms);

/* Estimates the size of the expired records. Ephemeral records and other records each count with
 * their own average size, because the two can differ by orders of magnitude. */
uint64_t lsm_reclaim_expired_bytes(const struct lsm_table_meta *meta, uint64_t time_ms);

/* Returns the earliest time after `after_ms` at which enough of the table has expired to justify a
 * compaction, or UINT64_MAX if that never happens. */
uint64_t lsm_reclaim_table_time_ms(const struct lsm_table_meta *meta, uint64_t cost_max,
                                   uint64_t after_ms);
