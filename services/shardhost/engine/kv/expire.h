#pragma once

/* Log time and key expiry. */

#include "services/shardhost/engine/kv/kv.h"

/* Sets *last to `stamp`, unless that would move log time backward. */
void kv_time_raise(struct kv_time *last, struct kv_time stamp);

/* Returns time_ms + ttl_ms, saturating at UINT64_MAX. The result is never 0, because 0 means that a
 * record does not expire. */
uint64_t kv_expire_at(uint64_t time_ms, uint64_t ttl_ms);

/* Returns whether a record is live at `time_ms`, meaning that it is neither a tombstone nor
 * expired. */
bool kv_entry_is_live(const struct lsm_entry *entry, uint64_t time_ms);
