#pragma once

/* Blocked Bloom filters over the keys and the key prefixes of one table. FORMAT.md describes the
 * encoding.
 *
 * All probes for a key fall within one 64-byte line, so a lookup costs one CPU cache miss. This
 * needs slightly more space than a standard Bloom filter for the same false positive rate, which is
 * about 1% at 10 bits per key.
 *
 * A large filter is divided by hash into partitions of equal size, each of which is a valid filter
 * and is stored in a block of its own. A lookup therefore reads one small block, and needs no index
 * to find it.
 *
 * Source: Putze, Sanders, Singler, "Cache-, Hash- and Space-Efficient Bloom Filters", 2007. */

#include "common/base/buf.h"
#include "common/base/key_range.h"

#define LSM_FILTER_LINE_BYTES      ((size_t)64)
#define LSM_FILTER_PARTITION_LINES ((size_t)64)
#define LSM_FILTER_PROBES_MAX      16

/* The number of prefixes of a key that are added to a prefix filter. This is part of the format. */
#define LSM_FILTER_PREFIXES_MAX    8

enum lsm_filter_kind {
    LSM_FILTER_KEYS,
    LSM_FILTER_PREFIXES,
    LSM_FILTER_KIND_COUNT,
};

/* The size of a filter. A zeroed struct describes an absent filter. */
struct lsm_filter_shape {
    uint32_t partition_count;
    uint32_t partition_bytes;
};

/* Returns the shape of a partitioned filter with at least `line_count` lines. */
struct lsm_filter_shape lsm_filter_shape_of(uint32_t line_count);

static inline uint32_t lsm_filter_line_count(struct lsm_filter_shape shape)
{
    return shape.partition_count * (uint32_t)(shape.partition_bytes / LSM_FILTER_LINE_BYTES);
}

/* Returns the hash of a key or a prefix that is used to build and query filters. */
uint64_t lsm_filter_hash(struct nk_bytes key);

/* Finds the shortest prefixes of `key` that end in '/' or ':'. Stores their sizes in ascending
 * order, and returns their number. */
size_t lsm_filter_find_prefixes(struct nk_bytes key, size_t out_sizes[LSM_FILTER_PREFIXES_MAX]);

/* Returns the longest prefix that lsm_filter_find_prefixes finds in every key of `range`. The
 * result points into range.start, and is empty if there is no such prefix. */
struct nk_bytes lsm_filter_prefix_of_range(struct nk_key_range range);

/* Builds a filter from `count` hashes, appends its partitions to `out`, and returns its shape. */
struct lsm_filter_shape lsm_filter_build(const uint64_t *hashes, size_t count,
                                         uint32_t bits_per_key, struct nk_buf *out);

/* Returns the partition of *hash, and replaces *hash with the hash to look up in that partition. */
static inline uint32_t lsm_filter_select_partition(struct lsm_filter_shape shape, uint64_t *hash)
{
    uint64_t product = (*hash >> 32) * shape.partition_count;
    *hash = product << 32 | (uint32_t)*hash;
    return (uint32_t)(product >> 32);
}

/* Warms the memory that lsm_filter_may_contain reads (common/base/warm.h). */
void lsm_filter_warm(struct nk_bytes partition, uint64_t hash);

/* Returns false if the key is definitely absent. A malformed partition matches every key. */
bool lsm_filter_may_contain(struct nk_bytes partition, uint64_t hash);
