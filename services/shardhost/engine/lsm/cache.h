#pragma once

/* The block cache, which holds the data, index and filter blocks of all databases within one
 * capacity limit.
 *
 * All functions are thread-safe, and only lsm_cache_evict_if_corrupt waits for other threads. If a
 * cache shard is contended, a lookup is treated as a miss and an insertion is skipped. */

#include <stdatomic.h>

#include "common/base/list.h"
#include "services/shardhost/engine/lsm/lsm.h"

/* A reference-counted block that the cache shares with readers. Its data is immutable after
 * insertion. */
struct lsm_cached {
    _Atomic uint32_t references;

    /* The CRC-32C of `data`, which lsm_cached_seal sets. */
    uint32_t checksum;

    /* The S3-FIFO access counter, the queue membership and the enum lsm_cache_class, which are
     * protected by the shard's latch. */
    uint8_t uses;
    uint8_t in_main;
    uint8_t class;
    uint64_t table;
    uint64_t offset;
    struct lsm_cached *bucket_next;
    struct nk_list queue;
    size_t size;
    uint8_t data[];
};

enum lsm_cache_class {
    /* For blocks that stay cached only if they are accessed again. */
    LSM_CACHE_LOW_PRIORITY,
    /* For index and filter blocks, which every lookup in a table accesses. */
    LSM_CACHE_HIGH_PRIORITY,
    /* For data blocks that an iterator reads. The pages of a scan read the same block several times
     * in quick succession, which must not make the block look popular. */
    LSM_CACHE_TRANSIENT,
    /* For data blocks to which a long scan will return. They are protected like popular blocks
     * until the scan calls lsm_cache_demote. */
    LSM_CACHE_RETAINED,
};

struct lsm_cache;

/* Creates a cache. `seed` determines the first table ID, and therefore the hashes of all blocks. */
void lsm_cache_open(size_t capacity_bytes, uint64_t seed, struct lsm_stats *stats,
                    struct lsm_cache **out_cache);

/* Frees the cache. All blocks must have been released. */
void lsm_cache_close(struct lsm_cache **cache);

/* Returns a new ID with which a table identifies its blocks in this cache. IDs are never reused. */
uint64_t lsm_cache_new_id(struct lsm_cache *cache);

/* Returns a reference to the block of `table` at `offset`, or NULL if it is not cached. `class` is
 * the class with which the caller would insert the block. */
struct lsm_cached *lsm_cache_find(struct lsm_cache *cache, uint64_t table, uint64_t offset,
                                  enum lsm_cache_class class);

/* Makes a retained block transient. Does nothing for any other block, or if the block's shard is
 * contended. */
void lsm_cache_demote(struct lsm_cache *cache, struct lsm_cached *block);

/* Warms the hash bucket of a block at depth 0, and the first block of that bucket at depth 1
 * (common/base/warm.h). */
void lsm_cache_warm(struct lsm_cache *cache, uint64_t table, uint64_t offset, unsigned depth);

/* Allocates an uncached block with uninitialized data. The caller owns the only reference. */
struct lsm_cached *lsm_cached_new(size_t size);

/* Records the checksum of a block whose data is complete. */
void lsm_cached_seal(struct lsm_cached *block);

/* Returns whether the data of a block has changed since lsm_cached_seal. */
bool lsm_cached_is_corrupt(const struct lsm_cached *block);

/* Tries to insert a block. On success, the cache takes its own reference. If the block is already
 * cached, *block is released and replaced with a reference to the cached copy. */
void lsm_cache_insert(struct lsm_cache *cache, uint64_t table, uint64_t offset,
                      enum lsm_cache_class class, struct lsm_cached **block);

/* Charges `bytes` against the capacity for a block that is pinned outside the cache. Returns false
 * if reservations would exceed half of the capacity. */
bool lsm_cache_reserve(struct lsm_cache *cache, size_t bytes);
void lsm_cache_unreserve(struct lsm_cache *cache, size_t bytes);

/* Implements lsm_engine_lend_cache. */
bool lsm_cache_lend(struct lsm_cache *cache, size_t bytes);

/* Removes a block from the cache. Does nothing if the block is absent or its shard is contended. */
void lsm_cache_erase(struct lsm_cache *cache, uint64_t table, uint64_t offset);

/* Removes a block if it is cached and corrupt. The call does not count as an access. It waits if
 * the block's shard is contended, so it must not be made on the event loop thread. */
void lsm_cache_evict_if_corrupt(struct lsm_cache *cache, uint64_t table, uint64_t offset);

/* Releases a reference and sets *block to NULL. Does nothing if *block is NULL. */
void lsm_cached_release(struct lsm_cached **block);

static inline struct nk_bytes lsm_cached_bytes(const struct lsm_cached *block)
{
    return nk_bytes_of(block->data, block->size);
}
