#include "services/shardhost/engine/lsm/reclaim.h"

uint64_t lsm_reclaim_expired(const struct lsm_table_meta *meta, uint64_t time_ms)
{
    if (meta->expire_count == 0 || time_ms < meta->expire_min_ms) {
        return 0;
    }
    if (time_ms >= meta->expire_max_ms) {
        return meta->expire_count;
    }
    uint64_t permille = nk_max_u64((meta->expire_max_ms - meta->expire_min_ms) / 1000, 1);
    uint64_t passed = nk_min_u64((time_ms - meta->expire_min_ms) / permille, 1000);
    uint64_t estimate =
        meta->expire_count / 1000 * passed + meta->expire_count % 1000 * passed / 1000;
    uint64_t certain = time_ms >= meta->ephemeral.short_expire_ms ? meta->ephemeral.short_count : 0;
    return nk_max_u64(estimate, certain);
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
