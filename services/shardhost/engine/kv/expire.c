/* A record is live while log time is less than its expire_at_ms. Log time never decreases, so
 * expiry is permanent. Readers and commands cannot distinguish an expired record that is still in
 * the tree from one that compaction has dropped, so replicas may compact independently. */

#include "expire.h"

#include <stdckdint.h>

#include "common/base/units.h"

uint64_t kv_expire_at(uint64_t time_ms, uint64_t ttl_ms)
{
    uint64_t expire_at_ms;
    return ckd_add(&expire_at_ms, time_ms, ttl_ms) ? UINT64_MAX : nk_max_u64(expire_at_ms, 1);
}

bool kv_entry_is_live(const struct lsm_entry *entry, uint64_t time_ms)
{
    return !entry->tombstone && (entry->expire_at_ms == 0 || time_ms < entry->expire_at_ms);
}

void kv_time_raise(struct kv_time *last, struct kv_time stamp)
{
    if (stamp.log_ms >= last->log_ms) {
        *last = stamp;
    }
}
