#pragma once

/* A blocked Bloom filter over the keys of one table. FORMAT.md describes the encoding.
 *
 * All probes for a key fall within one 64-byte line, so a lookup costs one CPU cache miss. This
 * needs slightly more space than a standard Bloom filter for the same false positive rate, which is
 * about 1% at 10 bits per key.
 *
 * Source: Putze, Sanders, Singler, "Cache-, Hash- and Space-Efficient Bloom Filters", 2007. */

#include "common/base/buf.h"

#define LSM_FILTER_LINE_BYTES ((size_t)64)
#define LSM_FILTER_PROBES_MAX 16

/* Returns the hash of `key` that is used to build and query filters. */
uint64_t lsm_filter_hash(struct nk_bytes key);

/* Builds a filter from `count` hashes and appends it to `out`. `count` must be positive. */
void lsm_filter_build(const uint64_t *hashes, size_t count, uint32_t bits_per_key,
                      struct nk_buf *out);

/* Returns false if the key is definitely absent. A malformed filter matches every key. */
bool lsm_filter_may_contain(struct nk_bytes filter, uint64_t hash);
