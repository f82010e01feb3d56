/* Recycles memtable chunks by size class.
 *
 * Freeing a whole memtable at once would stall the event loop for milliseconds, so its chunks
 * become idle first and are freed one at a time.
 *
 * Idle chunks exist only while held_bytes <= budget_bytes, so the pool never increases peak memory
 * usage beyond the budget. */

#include "services/shardhost/engine/lsm/chunk.h"

#include <string.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

static_assert(LSM_CHUNK_BYTES_MIN << (LSM_CHUNK_CLASS_COUNT - 1) == LSM_CHUNK_BYTES_MAX,
              "one class per power of two");
static_assert(sizeof(struct lsm_chunk) == 16, "chunk data must be aligned to 16 bytes");

void lsm_chunk_pool_init(struct lsm_chunk_pool *pool, size_t budget_bytes,
                         struct nk_gauge *in_use_bytes)
{
    memset(pool, 0, sizeof *pool);
    pool->budget_bytes = budget_bytes;
    pool->in_use_bytes = in_use_bytes;
}

static void release_idle(struct lsm_chunk_pool *pool, size_t class)
{
    struct lsm_chunk *chunk = pool->idle[class];
    pool->idle[class] = chunk->next;
    pool->idle_bytes -= chunk->size_bytes;
    pool->held_bytes -= chunk->size_bytes;
    nk_free(chunk);
}

/* Frees idle chunks until the pool is within its budget. Starting with the largest chunks minimizes
 * the number of calls to free. */
static void trim_to_budget(struct lsm_chunk_pool *pool)
{
    for (size_t class = LSM_CHUNK_CLASS_COUNT; class > 0; class --) {
        while (pool->held_bytes > pool->budget_bytes && pool->idle[class - 1] != NULL) {
            release_idle(pool, class - 1);
        }
    }
}

void lsm_chunk_pool_shrink(struct lsm_chunk_pool *pool)
{
    for (size_t class = LSM_CHUNK_CLASS_COUNT; class > 0; class --) {
        if (pool->idle[class - 1] != NULL) {
            release_idle(pool, class - 1);
            return;
        }
    }
}

void lsm_chunk_pool_deinit(struct lsm_chunk_pool *pool)
{
    pool->budget_bytes = 0;
    trim_to_budget(pool);
    NK_ASSERT(pool->held_bytes == 0);
}

/* Finds the size class of a chunk. Returns false for chunks that were sized for one large
 * record. */
static bool class_of(size_t size_bytes, size_t *out_class)
{
    for (size_t class = 0; class < LSM_CHUNK_CLASS_COUNT; class ++) {
        if (size_bytes == LSM_CHUNK_BYTES_MIN << class) {
            *out_class = class;
            return true;
        }
    }
    return false;
}

struct lsm_chunk *lsm_chunk_take(struct lsm_chunk_pool *pool, size_t size_bytes)
{
    size_t class = 0;
    struct lsm_chunk *chunk;
    bool regular = class_of(size_bytes, &class);
    if (regular && pool->idle[class] != NULL) {
        chunk = pool->idle[class];
        pool->idle[class] = chunk->next;
        pool->idle_bytes -= size_bytes;
    } else {
        chunk = nk_alloc(size_bytes);
        chunk->size_bytes = size_bytes;
        pool->held_bytes += size_bytes;
        trim_to_budget(pool);
    }
    chunk->next = NULL;
    nk_gauge_add(pool->in_use_bytes, (int64_t)size_bytes);
    return chunk;
}

void lsm_chunk_return(struct lsm_chunk_pool *pool, struct lsm_chunk *chunks)
{
    while (chunks != NULL) {
        struct lsm_chunk *next = chunks->next;
        size_t class = 0;
        nk_gauge_add(pool->in_use_bytes, -(int64_t)chunks->size_bytes);
        if (pool->held_bytes <= pool->budget_bytes && class_of(chunks->size_bytes, &class)) {
            chunks->next = pool->idle[class];
            pool->idle[class] = chunks;
            pool->idle_bytes += chunks->size_bytes;
        } else {
            pool->held_bytes -= chunks->size_bytes;
            nk_free(chunks);
        }
        chunks = next;
    }
}
