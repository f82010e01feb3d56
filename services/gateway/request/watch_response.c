#include "services/gateway/request/watch_response.h"

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/map.h"
#include "common/service/mutex.h"

/* The charge of a pool is updated when it is wrong by this much, so that the fan-out of a small
 * event does not lock the budget for each watch. */
#define CHARGE_STEP_BYTES   ((size_t)(16 * NK_KIB))

/* The approximate cost of each part of a clone, which includes the frontend's record. */
#define PART_OVERHEAD_BYTES ((size_t)160)

struct watch_pool {
    /* The owner and each buffer hold a reference. */
    _Atomic size_t ref_count;
    _Atomic size_t bytes;
    uint64_t seed;

    /* Protects the remaining fields. `charged_bytes` may be read without the lock. */
    struct nk_mutex lock;
    struct nk_charge charge;
    _Atomic size_t charged_bytes;

    /* Maps the hash of a buffer's contents to the buffer, without holding a reference. */
    struct nk_map by_hash;

    /* The total size of the contents, and the gauge that includes it, or NULL. */
    int64_t content_bytes;
    struct nk_gauge *gauge;
};

struct watch_pool *watch_pool_open(struct nk_budget *budget, nk_user_id user, uint64_t random_seed,
                                   struct nk_gauge *gauge)
{
    struct watch_pool *pool = nk_alloc(sizeof *pool);
    *pool = (struct watch_pool){.ref_count = 1, .seed = random_seed, .gauge = gauge};
    nk_mutex_init(&pool->lock);
    nk_charge_open_shared(&pool->charge, budget, user);
    nk_map_init(&pool->by_hash);
    return pool;
}

static void unref_pool(struct watch_pool *pool)
{
    if (atomic_fetch_sub(&pool->ref_count, 1) == 1) {
        NK_ASSERT(pool->bytes == 0);
        nk_charge_close(&pool->charge);
        nk_map_deinit(&pool->by_hash);
        nk_mutex_deinit(&pool->lock);
        nk_free(pool);
    }
}

void watch_pool_close(struct watch_pool **pool)
{
    nk_mutex_lock(&(*pool)->lock);
    nk_gauge_add((*pool)->gauge, -(*pool)->content_bytes);
    (*pool)->gauge = NULL;
    nk_mutex_unlock(&(*pool)->lock);
    unref_pool(*pool);
    *pool = NULL;
}

static bool is_charge_outdated(const struct watch_pool *pool)
{
    size_t bytes = pool->bytes;
    size_t charged_bytes = pool->charged_bytes;
    return bytes >= charged_bytes + CHARGE_STEP_BYTES || charged_bytes >= bytes + CHARGE_STEP_BYTES;
}

/* Repeats the update if necessary, because another thread may have changed `bytes` and compared it
 * with the previous charge. */
static void update_charge(struct watch_pool *pool)
{
    while (is_charge_outdated(pool)) {
        nk_mutex_lock(&pool->lock);
        size_t bytes = pool->bytes;
        size_t previous = atomic_exchange(&pool->charged_bytes, bytes);
        if (bytes > previous) {
            nk_charge_add(&pool->charge, bytes - previous);
        } else {
            nk_charge_remove(&pool->charge, previous - bytes);
        }
        nk_mutex_unlock(&pool->lock);
    }
}

void watch_pool_add(struct watch_pool *pool, size_t bytes)
{
    atomic_fetch_add(&pool->bytes, bytes);
    update_charge(pool);
}

void watch_pool_remove(struct watch_pool *pool, size_t bytes)
{
    atomic_fetch_sub(&pool->bytes, bytes);
    update_charge(pool);
}

size_t watch_pool_bytes(const struct watch_pool *pool)
{
    return pool->bytes;
}

/* The caller must hold the lock. */
static void count_contents(struct watch_pool *pool, int64_t bytes)
{
    pool->content_bytes += bytes;
    if (pool->gauge != NULL) {
        nk_gauge_add(pool->gauge, bytes);
    }
}

/* Returns a new reference to the buffer with this hash, or NULL if there is no such buffer or
 * another thread is about to free it. */
static struct watch_buffer *find_buffer(struct watch_pool *pool, uint64_t hash)
{
    nk_mutex_lock(&pool->lock);
    struct watch_buffer *buffer = nk_map_get(&pool->by_hash, nk_map_key_u64(&hash));
    size_t count = buffer != NULL ? buffer->ref_count : 0;
    while (count > 0 && !atomic_compare_exchange_weak(&buffer->ref_count, &count, count + 1)) {
    }
    nk_mutex_unlock(&pool->lock);
    return count > 0 ? buffer : NULL;
}

struct watch_buffer *watch_pool_intern(struct watch_pool *pool, struct nk_bytes bytes)
{
    uint64_t hash = nk_xxh64(bytes, pool->seed);
    struct watch_buffer *buffer = find_buffer(pool, hash);
    if (buffer != NULL) {
        if (nk_bytes_equal(watch_buffer_bytes(buffer), bytes)) {
            return buffer;
        }

        /* After a collision, the older buffer remains valid but is no longer found. */
        watch_buffer_unref(buffer);
    }
    buffer = watch_buffer_new(bytes);
    buffer->pool = pool;
    buffer->hash = hash;
    atomic_fetch_add(&pool->ref_count, 1);
    watch_pool_add(pool, WATCH_BUFFER_OVERHEAD_BYTES + bytes.size);
    nk_mutex_lock(&pool->lock);
    (void)nk_map_put(&pool->by_hash, nk_map_key_u64(&hash), buffer);
    count_contents(pool, (int64_t)bytes.size);
    nk_mutex_unlock(&pool->lock);
    return buffer;
}

static void remove_buffer(struct watch_pool *pool, const struct watch_buffer *buffer)
{
    nk_mutex_lock(&pool->lock);
    if (nk_map_get(&pool->by_hash, nk_map_key_u64(&buffer->hash)) == buffer) {
        (void)nk_map_remove(&pool->by_hash, nk_map_key_u64(&buffer->hash));
    }
    count_contents(pool, -(int64_t)buffer->size);
    nk_mutex_unlock(&pool->lock);
    watch_pool_remove(pool, WATCH_BUFFER_OVERHEAD_BYTES + buffer->size);
    unref_pool(pool);
}

struct watch_buffer *watch_buffer_new(struct nk_bytes bytes)
{
    struct watch_buffer *buffer = nk_alloc(sizeof *buffer + bytes.size);
    memset(buffer, 0, sizeof *buffer);
    atomic_init(&buffer->ref_count, 1);
    buffer->size = bytes.size;
    if (bytes.size > 0) {
        memcpy(buffer->data, bytes.data, bytes.size);
    }
    return buffer;
}

struct watch_buffer *watch_buffer_ref(struct watch_buffer *buffer)
{
    atomic_fetch_add(&buffer->ref_count, 1);
    return buffer;
}

void watch_buffer_unref(struct watch_buffer *buffer)
{
    if (atomic_fetch_sub(&buffer->ref_count, 1) == 1) {
        if (buffer->pool != NULL) {
            remove_buffer(buffer->pool, buffer);
        }
        nk_free(buffer);
    }
}

static struct watch_pool *pool_of(const struct watch_response *response)
{
    return response->part_count > 0 ? response->parts[0]->pool : NULL;
}

struct watch_response watch_response_clone(const struct watch_response *response)
{
    if (pool_of(response) != NULL) {
        watch_pool_add(pool_of(response), response->part_count * PART_OVERHEAD_BYTES);
    }
    struct watch_buffer **parts = nk_alloc(response->part_count * sizeof *parts);
    for (size_t i = 0; i < response->part_count; i++) {
        parts[i] = watch_buffer_ref(response->parts[i]);
    }
    return (struct watch_response){parts, response->part_count, response->size};
}

void watch_response_deinit(struct watch_response *response)
{
    if (pool_of(response) != NULL) {
        watch_pool_remove(pool_of(response), response->part_count * PART_OVERHEAD_BYTES);
    }
    for (size_t i = 0; i < response->part_count; i++) {
        watch_buffer_unref(response->parts[i]);
    }
    nk_free((void *)(uintptr_t)response->parts);
    *response = (struct watch_response){0};
}

void watch_response_copy(const struct watch_response *response, struct nk_buf *out)
{
    for (size_t i = 0; i < response->part_count; i++) {
        nk_buf_append(out, watch_buffer_bytes(response->parts[i]));
    }
}
