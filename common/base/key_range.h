#pragma once

/* Half-open ranges of keys in bytewise order. The functions keep no state and may be called on any
 * thread. */

#include "common/base/bytes.h"
#include "common/base/limits.h"

/* The keys in [start, end). An empty `end` means that there is no upper bound, so a zeroed struct
 * contains every key. The bounds are borrowed. */
struct nk_key_range {
    struct nk_bytes start;
    struct nk_bytes end;
};

/* Storage for an upper bound that is derived from a key or a prefix. */
struct nk_key_bound {
    uint8_t bytes[NK_KEY_BYTES_MAX + 1];
};

/* These functions return the range that contains only `key`, and the range of all keys that start
 * with `prefix`. The argument must not be longer than NK_KEY_BYTES_MAX. The result borrows both the
 * argument and `storage`. */
struct nk_key_range nk_key_range_of_key(struct nk_bytes key, struct nk_key_bound *storage);
struct nk_key_range nk_key_range_of_prefix(struct nk_bytes prefix, struct nk_key_bound *storage);

/* Returns the keys that are in both ranges. The result may be empty, and borrows their bounds. */
struct nk_key_range nk_key_range_intersect(struct nk_key_range a, struct nk_key_range b);

/* Returns whether `key` is less than the upper bound of the range. */
static inline bool nk_key_range_ends_after(struct nk_key_range range, struct nk_bytes key)
{
    return range.end.size == 0 || nk_bytes_compare(key, range.end) < 0;
}

static inline bool nk_key_range_contains(struct nk_key_range range, struct nk_bytes key)
{
    return nk_bytes_compare(key, range.start) >= 0 && nk_key_range_ends_after(range, key);
}

static inline bool nk_key_range_is_empty(struct nk_key_range range)
{
    return !nk_key_range_ends_after(range, range.start);
}
