#pragma once

/* A small cache of key ranges in which a database has only dead records.
 *
 * Scans add the runs of dead records that they have skipped, so that later scans start after
 * them. A deleted or expired record never becomes live again, so only the write of a live record
 * can invalidate a range. Every range has an upper bound, and the ranges neither overlap nor touch.
 *
 * A full cache evicts the least recently used range. */

#include "common/base/buf.h"
#include "common/base/key_range.h"

/* The capacity of the cache, which is sufficient for about twenty typical prefixes. It is small
 * because every write searches the cache linearly. */
#define LSM_EMPTY_RANGES_BYTES_MAX ((size_t)512)

/* A zeroed struct is an empty cache. */
struct lsm_empty_ranges {
    /* The ranges from least to most recently used. Each consists of the u16 sizes of its two keys,
     * followed by the keys. */
    struct nk_buf packed;
};

/* Removes all ranges and frees the memory. The cache can still be used afterward. */
void lsm_empty_ranges_clear(struct lsm_empty_ranges *ranges);

/* Adds a range, and joins it with the ranges that it overlaps or touches. The result is discarded
 * if its keys exceed the capacity. */
void lsm_empty_ranges_add(struct lsm_empty_ranges *ranges, struct nk_key_range range);

/* Records that `key` has become live. The range that contains the key is cut off before the key,
 * because the lower part is the one that a forward scan has to skip. */
void lsm_empty_ranges_remove_key(struct lsm_empty_ranges *ranges, struct nk_bytes key);

/* Removes the parts that are known to be empty from both ends of *range, which must have an upper
 * bound. Returns false if nothing remains. The new bounds are valid until the next call of any
 * function of the cache. */
bool lsm_empty_ranges_narrow(struct lsm_empty_ranges *ranges, struct nk_key_range *range);
