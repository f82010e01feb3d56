#include "services/gateway/watch/buffer_pool.h"

#include "common/base/assert.h"
#include "common/base/hash.h"

/* The approximate size of a buffer's header and of its entry in the map. */
#define BUFFER_OVERHEAD_BYTES ((size_t)128)

/* The approximate cost of each use: a struct queued_event, or an element of a growing array and
 * the frontend's record of the response. */
static const size_t use_overhead_bytes[WATCH_BUFFER_USE_COUNT] = {
    [WATCH_BUFFER_QUEUED] = 48,
    [WATCH_BUFFER_SENT] = 160,
};

void buffer_pool_init(struct buffer_pool *pool, uint64_t random_seed)
{
    *pool = (struct buffer_pool){.seed = random_seed};
    nk_map_init(&pool->by_hash);
}

void buffer_pool_deinit(struct buffer_pool *pool)
{
    NK_ASSERT(pool->total_bytes == 0);
    nk_map_deinit(&pool->by_hash);
}

struct watch_buffer *buffer_pool_intern(struct buffer_pool *pool, struct nk_bytes bytes,
                                        enum watch_buffer_use use)
{
    uint64_t hash = nk_xxh64(bytes, pool->seed);
    struct watch_buffer *buffer = nk_map_get(&pool->by_hash, nk_map_key_u64(&hash));

    /* After a collision, the older buffer remains valid but is no longer found. */
    if (buffer == NULL || !nk_bytes_equal(watch_buffer_bytes(buffer), bytes)) {
        buffer = watch_buffer_new(bytes);
        buffer->hash = hash;
        pool->total_bytes += buffer->size;
        (void)nk_map_put(&pool->by_hash, nk_map_key_u64(&hash), buffer);
    }
    buffer_pool_acquire(pool, buffer, use);
    return buffer;
}

void buffer_pool_acquire(struct buffer_pool *pool, struct watch_buffer *buffer,
                         enum watch_buffer_use use)
{
    pool->bytes[use] += use_overhead_bytes[use];
    if (buffer->use_counts[use]++ == 0) {
        pool->bytes[use] += BUFFER_OVERHEAD_BYTES + buffer->size;
    }
}

void buffer_pool_release(struct buffer_pool *pool, struct watch_buffer *buffer,
                         enum watch_buffer_use use)
{
    pool->bytes[use] -= use_overhead_bytes[use];
    if (--buffer->use_counts[use] > 0) {
        return;
    }
    pool->bytes[use] -= BUFFER_OVERHEAD_BYTES + buffer->size;
    for (size_t i = 0; i < WATCH_BUFFER_USE_COUNT; i++) {
        if (buffer->use_counts[i] > 0) {
            return;
        }
    }
    if (nk_map_get(&pool->by_hash, nk_map_key_u64(&buffer->hash)) == buffer) {
        (void)nk_map_remove(&pool->by_hash, nk_map_key_u64(&buffer->hash));
    }
    pool->total_bytes -= buffer->size;
    watch_buffer_unref(buffer);
}

size_t buffer_pool_share(const struct watch_buffer *buffer, enum watch_buffer_use use)
{
    return use_overhead_bytes[use] +
           (BUFFER_OVERHEAD_BYTES + buffer->size) / buffer->use_counts[use];
}
