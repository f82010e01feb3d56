#include "services/shardhost/engine/lsm/reclaim.h"

/* Estimates how many of `count` expiring records of the table have expired at `time_ms`. */
static uint64_t expired_share(const struct lsm_table_meta *meta, uint64_t count, uint64_t time_ms)
{
    if (time_ms < meta->expire_min_ms) {
        return 0;
    }
    if (time_ms >= meta->expire_max_ms) {
        return count;
    }
    uint64_t permille = nk_max_u64((meta->expire_max_ms - meta->expire_min_ms) / 1000, 1);
    uint64_t passed = nk_min_u64((time_ms - meta->expire_min_ms) / permille, 1000);
    return count / 1000 * passed + count % 1000 * passed / 1000;
}

static uint64_t expired_short_lived(const struct lsm_table_meta *meta, uint64_t time_ms)
{
    return time_ms >= meta->ephemeral.short_expire_ms ? meta->ephemeral.short_count : 0;
}

uint64_t lsm_reclaim_expired(const struct lsm_table_meta *meta, uint64_t time_ms)
{
    return nk_max_u64(expired_share(meta, meta->expire_count, time_ms),
                      expired_short_lived(meta, time_ms));
}

uint64_t lsm_reclaim_expired_bytes(const struct lsm_table_meta *meta, uint64_t time_ms)
{
    const struct lsm_ephemeral *ephemeral = &meta->ephemeral;
    if (ephemeral->count == 0 || ephemeral->count >= meta->record_count) {
        return lsm_reclaim_expired(meta, time_ms) * (meta->size_bytes / meta->record_count);
    }
    uint64_t expired = nk_max_u64(expired_share(meta, ephemeral->count, time_ms),
                                  expired_short_lived(meta, time_ms));
    uint64_t other_expiring = meta->expire_count - nk_min_u64(ephemeral->count, meta->expire_count);
    uint64_t other_bytes = meta->size_bytes - nk_min_u64(ephemeral->bytes, meta->size_bytes);
    return expired * (ephemeral->bytes / ephemeral->count) +
           expired_share(meta, other_expiring, time_ms) *
               (other_bytes / (meta->record_count - ephemeral->count));
}

uint64_t lsm_reclaim_table_time_ms(const struct lsm_table_meta *meta, uint64_t cost_max,
                                   uint64_t after_ms)
{
    if (meta->expire_count == 0 || meta->expire_max_ms <= after_ms) {
        return UINT64_MAX;
    }
    uint64_t needed = meta->record_count / (cost_max + 1) + 1;
    if (meta->ephemeral.short_count >= needed && meta->ephemeral.short_expire_ms > after_ms) {
        return meta->ephemeral.short_expire_ms;
    }
    if (needed >= meta->expire_count) {
        return needed > meta->expire_count && meta->expire_count < meta->record_count
                   ? UINT64_MAX
                   : meta->expire_max_ms;
    }
    uint64_t permille = needed * 1000 / meta->expire_count + 1;
    uint64_t span_ms = meta->expire_max_ms - meta->expire_min_ms;
    uint64_t time_ms = meta->expire_min_ms + span_ms / 1000 * permille + span_ms % 1000;
    time_ms = nk_min_u64(time_ms, meta->expire_max_ms);
    return time_ms > after_ms ? time_ms : meta->expire_max_ms;
}
