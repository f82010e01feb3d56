/* A sharded block cache with S3-FIFO eviction.
 *
 * A new data block enters the small queue, which has a tenth of the capacity. If the block reaches
 * the end of that queue without being accessed again, it is evicted and its key is recorded in the
 * ghost table. A block that was accessed again, or that is reinserted while its ghost entry exists,
 * enters the main queue, where each access defers its eviction by one pass. The accesses of
 * iterators are not recorded, so a scan passes through the small queue without displacing the main
 * queue.
 *
 * Each page of a long scan returns to the current block of every sorted run, and these blocks can
 * exceed the small queue. They are therefore retained in the main queue, and are moved to the small
 * queue as soon as the scan has passed them. A scan of any length thus displaces at most one block
 * for each run.
 *
 * Each shard is protected by a latch, an atomic flag that is held for a few dozen instructions. A
 * thread spins on the latch a bounded number of times and then bypasses the cache, so it never
 * waits for a thread that was descheduled while holding the latch.
 *
 * Tables can pin the blocks that every read needs. Pinned blocks require no lookup, but they are
 * charged to the cache and may use up to half of its capacity.
 *
 * Blocks are reference counted, and eviction skips blocks that a reader is using. Transient blocks
 * are an exception, because a scan holds thousands of them, and accounts for their memory itself.
 *
 * Source: Yang, Zhang, Qiu, Yue, Vinayak, "FIFO queues are all you need for cache eviction",
 * 2023. */

#include "services/shardhost/engine/lsm/cache.h"

#include <string.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/crc32c.h"
#include "common/base/units.h"
#include "common/base/warm.h"

#define SHARD_COUNT_MAX 16

/* The cache is only split into shards of at least this size, so that a large filter fits in one. */
#define SHARD_BYTES_MIN (8 * NK_MIB)

/* The typical block size, used to size the hash tables. */
#define BLOCK_BYTES     4096
#define USES_MAX        3
#define LATCH_TRIES     64

/* The small queue is limited to 1/SMALL_SHARE of the capacity. */
#define SMALL_SHARE     10

struct cache_shard {
    atomic_flag latch;

    /* Both queues are ordered from newest to oldest. */
    struct nk_list small;
    struct nk_list main;
    size_t small_bytes;
    size_t main_bytes;
    size_t count;
    size_t capacity_bytes;
    struct lsm_cached **buckets;

    /* Each ghost entry holds a sequence number in its upper half and 32 bits of the key's hash in
     * its lower half. */
    uint64_t *ghosts;
    uint32_t ghost_next;

    /* The index mask for both `buckets` and `ghosts`. */
    uint32_t slot_mask;
};

struct lsm_cache {
    struct lsm_stats *stats;
    _Atomic uint64_t id_next;

    /* The size of all pinned blocks, which is deducted evenly from the capacity of the shards. */
    _Atomic size_t reserved_bytes;
    size_t reserved_max;

    /* See lsm_cache_lend. It is deducted in the same way, and is at most `reserved_max`. */
    _Atomic size_t lent_bytes;

    /* Always a power of two. */
    size_t shard_count;
    struct cache_shard shards[] __attribute__((counted_by(shard_count)));
};

/* ---- Hash table ---- */

static uint64_t hash_block_key(uint64_t table, uint64_t offset)
{
    /* Combine both parts of the key, and then apply the splitmix64 finalizer. */
    uint64_t x = table * UINT64_C(0x9E3779B97F4A7C15) ^ offset;
    x = (x ^ x >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    x = (x ^ x >> 27) * UINT64_C(0x94D049BB133111EB);
    return x ^ x >> 31;
}

static struct cache_shard *shard_of(struct lsm_cache *cache, uint64_t hash)
{
    return &cache->shards[(hash >> 58) & (cache->shard_count - 1)];
}

static struct lsm_cached **bucket_of(struct cache_shard *shard, uint64_t hash)
{
    return &shard->buckets[(uint32_t)hash & shard->slot_mask];
}

static struct lsm_cached **find_slot(struct cache_shard *shard, uint64_t hash, uint64_t table,
                                     uint64_t offset)
{
    struct lsm_cached **slot = bucket_of(shard, hash);
    while (*slot != NULL && ((*slot)->table != table || (*slot)->offset != offset)) {
        slot = &(*slot)->bucket_next;
    }
    return slot;
}

/* ---- Latch ---- */

static bool try_latch(struct cache_shard *shard)
{
    for (unsigned i = 0; i < LATCH_TRIES; i++) {
        if (!atomic_flag_test_and_set_explicit(&shard->latch, memory_order_acquire)) {
            return true;
        }
    }
    return false;
}

static void await_latch(struct cache_shard *shard)
{
    while (!try_latch(shard)) {
    }
}

static void unlatch(struct cache_shard *shard)
{
    atomic_flag_clear_explicit(&shard->latch, memory_order_release);
}

/* ---- Blocks ---- */

struct lsm_cached *lsm_cached_new(size_t size)
{
    struct lsm_cached *block = nk_alloc(sizeof *block + size);
    memset(block, 0, sizeof *block);
    atomic_init(&block->references, 1);
    nk_list_init(&block->queue);
    block->size = size;
    return block;
}

void lsm_cached_seal(struct lsm_cached *block)
{
    block->checksum = nk_crc32c(lsm_cached_bytes(block));
}

bool lsm_cached_is_corrupt(const struct lsm_cached *block)
{
    return block->checksum != nk_crc32c(lsm_cached_bytes(block));
}

void lsm_cached_release(struct lsm_cached **block)
{
    if (*block == NULL) {
        return;
    }
    uint32_t before = atomic_fetch_sub_explicit(&(*block)->references, 1, memory_order_acq_rel);
    NK_ASSERT(before > 0);
    if (before == 1) {
        /* The analyzer does not count references, so it assumes that every release frees. */
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc) */
        nk_free(*block);
    }
    *block = NULL;
}

static size_t charge_of(const struct lsm_cached *block)
{
    return sizeof *block + block->size;
}

/* ---- Eviction (requires the shard's latch) ---- */

static void add_ghost(struct cache_shard *shard, uint64_t hash)
{
    shard->ghosts[(uint32_t)hash & shard->slot_mask] =
        (uint64_t)shard->ghost_next++ << 32 | hash >> 32;
}

static bool has_ghost(const struct cache_shard *shard, uint64_t hash)
{
    uint64_t ghost = shard->ghosts[(uint32_t)hash & shard->slot_mask];
    uint32_t age = shard->ghost_next - (uint32_t)(ghost >> 32);
    return ghost != 0 && (uint32_t)ghost == (uint32_t)(hash >> 32) && age <= shard->count;
}

static void enqueue(struct cache_shard *shard, struct lsm_cached *block, bool in_main)
{
    block->in_main = in_main;
    nk_list_prepend(in_main ? &shard->main : &shard->small, &block->queue);
    *(in_main ? &shard->main_bytes : &shard->small_bytes) += charge_of(block);
}

static void dequeue(struct cache_shard *shard, struct lsm_cached *block)
{
    nk_list_remove(&block->queue);
    *(block->in_main ? &shard->main_bytes : &shard->small_bytes) -= charge_of(block);
}

static bool is_referenced(const struct lsm_cached *block)
{
    return atomic_load_explicit(&block->references, memory_order_acquire) > 1;
}

static void remove_block(struct lsm_cache *cache, struct cache_shard *shard,
                         struct lsm_cached *block, bool leave_ghost)
{
    uint64_t hash = hash_block_key(block->table, block->offset);
    struct lsm_cached **slot = find_slot(shard, hash, block->table, block->offset);
    NK_ASSERT(*slot == block);
    *slot = block->bucket_next;
    dequeue(shard, block);
    shard->count--;
    nk_gauge_add(&cache->stats->cache_bytes, -(int64_t)charge_of(block));
    if (leave_ghost && !block->in_main) {
        add_ghost(shard, hash);
    }
    lsm_cached_release(&block);
}

static bool is_evictable(const struct lsm_cached *block)
{
    return block->uses == 0 && (block->class == LSM_CACHE_TRANSIENT || !is_referenced(block));
}

/* Evicts blocks until `charge` more bytes fit. Returns false if too many blocks are in use. */
static bool evict_to_fit(struct lsm_cache *cache, struct cache_shard *shard, size_t charge)
{
    /* Bound the loop, allowing one pass over the queue for each recorded access. */
    size_t steps_left = (USES_MAX + 2) * (shard->count + 1);
    size_t reserved = atomic_load_explicit(&cache->reserved_bytes, memory_order_relaxed);

    /* A failing lsm_cache_reserve briefly pushes the counter above the maximum. */
    reserved = nk_min_size(reserved, cache->reserved_max) +
               atomic_load_explicit(&cache->lent_bytes, memory_order_relaxed);
    size_t capacity = shard->capacity_bytes - reserved / cache->shard_count;
    while (shard->small_bytes + shard->main_bytes + charge > capacity) {
        if (shard->count == 0 || steps_left-- == 0) {
            return false;
        }
        bool from_small =
            nk_list_empty(&shard->main) || shard->small_bytes > capacity / SMALL_SHARE;
        struct nk_list *oldest = (from_small ? &shard->small : &shard->main)->prev;
        struct lsm_cached *block = NK_CONTAINER_OF(oldest, struct lsm_cached, queue);
        if (is_evictable(block)) {
            remove_block(cache, shard, block, true);
            continue;
        }
        dequeue(shard, block);
        if (block->in_main && block->uses > 0) {
            block->uses--;
        } else if (!block->in_main) {
            block->uses = 0;
        }
        enqueue(shard, block, true);
    }
    return true;
}

/* ---- Lookup and insertion ---- */

uint64_t lsm_cache_new_id(struct lsm_cache *cache)
{
    return atomic_fetch_add_explicit(&cache->id_next, 1, memory_order_relaxed);
}

/* Moves a block that only iterators have used to the queue of its new class. */
static void set_scan_class(struct cache_shard *shard, struct lsm_cached *block,
                           enum lsm_cache_class class)
{
    dequeue(shard, block);
    block->class = (uint8_t)class;
    block->uses = 0;
    enqueue(shard, block, class == LSM_CACHE_RETAINED);
}

static void record_access(struct cache_shard *shard, struct lsm_cached *block,
                          enum lsm_cache_class class)
{
    if (class == LSM_CACHE_LOW_PRIORITY || class == LSM_CACHE_HIGH_PRIORITY) {
        block->class = (uint8_t)class;
        block->uses += block->uses < USES_MAX;
    } else if (class == LSM_CACHE_RETAINED &&
               (block->class == LSM_CACHE_TRANSIENT || block->class == LSM_CACHE_RETAINED)) {
        set_scan_class(shard, block, class);
    }
}

struct lsm_cached *lsm_cache_find(struct lsm_cache *cache, uint64_t table, uint64_t offset,
                                  enum lsm_cache_class class)
{
    uint64_t hash = hash_block_key(table, offset);
    struct cache_shard *shard = shard_of(cache, hash);
    struct lsm_cached *block = NULL;
    if (try_latch(shard)) {
        block = *find_slot(shard, hash, table, offset);
        if (block != NULL) {
            atomic_fetch_add_explicit(&block->references, 1, memory_order_relaxed);
            record_access(shard, block, class);
        }
        unlatch(shard);
    }
    return block;
}

void lsm_cache_demote(struct lsm_cache *cache, struct lsm_cached *block)
{
    struct cache_shard *shard = shard_of(cache, hash_block_key(block->table, block->offset));
    if (try_latch(shard)) {
        if (nk_list_linked(&block->queue) && block->class == LSM_CACHE_RETAINED) {
            set_scan_class(shard, block, LSM_CACHE_TRANSIENT);
        }
        unlatch(shard);
    }
}

void lsm_cache_warm(struct lsm_cache *cache, uint64_t table, uint64_t offset, unsigned depth)
{
    uint64_t hash = hash_block_key(table, offset);
    struct cache_shard *shard = shard_of(cache, hash);
    if (depth == 0) {
        nk_warm(bucket_of(shard, hash), sizeof(struct lsm_cached *));
    } else if (try_latch(shard)) {
        nk_warm(*bucket_of(shard, hash), sizeof(struct lsm_cached));
        unlatch(shard);
    }
}

void lsm_cache_insert(struct lsm_cache *cache, uint64_t table, uint64_t offset,
                      enum lsm_cache_class class, struct lsm_cached **block)
{
    NK_ASSERT(!nk_list_linked(&(*block)->queue));
    uint64_t hash = hash_block_key(table, offset);
    struct cache_shard *shard = shard_of(cache, hash);
    size_t charge = charge_of(*block);
    if (charge > shard->capacity_bytes || !try_latch(shard)) {
        return;
    }
    struct lsm_cached *present = *find_slot(shard, hash, table, offset);
    if (present != NULL) {
        atomic_fetch_add_explicit(&present->references, 1, memory_order_relaxed);
    } else if (evict_to_fit(cache, shard, charge)) {
        (*block)->table = table;
        (*block)->offset = offset;
        (*block)->bucket_next = *bucket_of(shard, hash);
        *bucket_of(shard, hash) = *block;
        enqueue(shard, *block,
                class == LSM_CACHE_HIGH_PRIORITY || class == LSM_CACHE_RETAINED ||
                    (class == LSM_CACHE_LOW_PRIORITY && has_ghost(shard, hash)));
        (*block)->class = (uint8_t)class;
        (*block)->uses = class == LSM_CACHE_HIGH_PRIORITY ? 1 : 0;
        shard->count++;
        atomic_fetch_add_explicit(&(*block)->references, 1, memory_order_relaxed);
        nk_gauge_add(&cache->stats->cache_bytes, (int64_t)charge);
    }
    unlatch(shard);
    if (present != NULL) {
        lsm_cached_release(block);
        *block = present;
    }
}

bool lsm_cache_reserve(struct lsm_cache *cache, size_t bytes)
{
    size_t before = atomic_fetch_add_explicit(&cache->reserved_bytes, bytes, memory_order_relaxed);
    if (before + bytes > cache->reserved_max) {
        atomic_fetch_sub_explicit(&cache->reserved_bytes, bytes, memory_order_relaxed);
        return false;
    }
    nk_gauge_add(&cache->stats->cache_bytes, (int64_t)bytes);
    return true;
}

void lsm_cache_unreserve(struct lsm_cache *cache, size_t bytes)
{
    size_t before = atomic_fetch_sub_explicit(&cache->reserved_bytes, bytes, memory_order_relaxed);
    NK_ASSERT(before >= bytes);
    nk_gauge_add(&cache->stats->cache_bytes, -(int64_t)bytes);
}

bool lsm_cache_lend(struct lsm_cache *cache, size_t bytes)
{
    atomic_store_explicit(&cache->lent_bytes, nk_min_size(bytes, cache->reserved_max),
                          memory_order_relaxed);
    return bytes <= cache->reserved_max;
}

void lsm_cache_erase(struct lsm_cache *cache, uint64_t table, uint64_t offset)
{
    uint64_t hash = hash_block_key(table, offset);
    struct cache_shard *shard = shard_of(cache, hash);
    if (try_latch(shard)) {
        struct lsm_cached *block = *find_slot(shard, hash, table, offset);
        if (block != NULL) {
            remove_block(cache, shard, block, false);
        }
        unlatch(shard);
    }
}

void lsm_cache_evict_if_corrupt(struct lsm_cache *cache, uint64_t table, uint64_t offset)
{
    uint64_t hash = hash_block_key(table, offset);
    struct cache_shard *shard = shard_of(cache, hash);
    await_latch(shard);
    struct lsm_cached *block = *find_slot(shard, hash, table, offset);
    if (block != NULL) {
        atomic_fetch_add_explicit(&block->references, 1, memory_order_relaxed);
    }
    unlatch(shard);
    if (block != NULL && lsm_cached_is_corrupt(block)) {
        nk_counter_add(&cache->stats->cache_corrupt_blocks, 1);
        await_latch(shard);
        if (nk_list_linked(&block->queue)) {
            remove_block(cache, shard, block, false);
        }
        unlatch(shard);
    }
    lsm_cached_release(&block);
}

/* ---- Opening and closing ---- */

static void shard_open(struct cache_shard *shard, size_t capacity_bytes)
{
    size_t slots = 16;
    while (slots < capacity_bytes / BLOCK_BYTES && slots < UINT32_MAX / 2) {
        slots *= 2;
    }
    memset(shard, 0, sizeof *shard);
    atomic_flag_clear(&shard->latch);
    nk_list_init(&shard->small);
    nk_list_init(&shard->main);
    shard->capacity_bytes = capacity_bytes;
    shard->slot_mask = (uint32_t)(slots - 1);
    shard->buckets = nk_alloc_zero(slots, sizeof(struct lsm_cached *));
    shard->ghosts = nk_alloc_zero(slots, sizeof *shard->ghosts);
    shard->ghost_next = 1;
}

void lsm_cache_open(size_t capacity_bytes, uint64_t seed, struct lsm_stats *stats,
                    struct lsm_cache **out_cache)
{
    size_t count = 1;
    while (count < SHARD_COUNT_MAX && capacity_bytes / (2 * count) >= SHARD_BYTES_MIN) {
        count *= 2;
    }
    size_t size = sizeof(struct lsm_cache) + count * sizeof(struct cache_shard);
    struct lsm_cache *cache = nk_alloc_zero(1, size);
    cache->stats = stats;
    nk_gauge_set(&stats->cache_capacity_bytes, (int64_t)capacity_bytes);
    atomic_init(&cache->id_next, seed);
    cache->shard_count = count;
    cache->reserved_max = capacity_bytes / 2;
    for (size_t i = 0; i < count; i++) {
        shard_open(&cache->shards[i], capacity_bytes / count);
    }
    *out_cache = cache;
}

void lsm_cache_close(struct lsm_cache **cache)
{
    if (*cache == NULL) {
        return;
    }
    for (size_t i = 0; i < (*cache)->shard_count; i++) {
        struct cache_shard *shard = &(*cache)->shards[i];
        for (size_t slot = 0; slot <= shard->slot_mask; slot++) {
            while (shard->buckets[slot] != NULL) {
                NK_ASSERT(!is_referenced(shard->buckets[slot]));
                remove_block(*cache, shard, shard->buckets[slot], false);
            }
        }
        nk_free(shard->buckets);
        nk_free(shard->ghosts);
    }
    nk_free(*cache);
    *cache = NULL;
}
