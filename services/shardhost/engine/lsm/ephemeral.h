#pragma once

/* Statistics about the ephemeral records of a table or a memtable (see lsm_options). */

#include "services/shardhost/engine/lsm/lsm.h"

/* A record is short-lived if it expires within this time after it is added to a table or a
 * memtable. */
#define LSM_SHORT_LIFE_MS ((uint64_t)10 * 60 * 1000)

struct lsm_ephemeral {
    uint64_t count;

    /* The approximate share of the size of the table or memtable. */
    uint64_t bytes;

    /* The number of short-lived records, and the time by which all of them have expired. Estimates
     * otherwise assume uniformly distributed expiry times, so a single long-lived record would
     * postpone the compaction of all others. */
    uint64_t short_count;
    uint64_t short_expire_ms;
};

static inline bool lsm_key_is_ephemeral(const struct lsm_options *options, struct nk_bytes key)
{
    return options->ephemeral_prefix != 0 && key.data[0] == options->ephemeral_prefix;
}

/* Counts a record that is added at the log time `time_ms`. */
static inline void lsm_ephemeral_count(struct lsm_ephemeral *ephemeral, uint64_t expire_at_ms,
                                       uint64_t time_ms)
{
    ephemeral->count++;
    if (expire_at_ms != 0 &&
        expire_at_ms - nk_min_u64(time_ms, expire_at_ms) <= LSM_SHORT_LIFE_MS) {
        ephemeral->short_count++;
        ephemeral->short_expire_ms = nk_max_u64(ephemeral->short_expire_ms, expire_at_ms);
    }
}
