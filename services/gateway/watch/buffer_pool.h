#pragma once

/* Stores the events and responses of all key watches, and measures their memory. Buffers are
 * identified by their contents, so equal bytes are stored once, whether they come from the live
 * feed, from the history or from a page of the initial state.
 *
 * The pool holds one reference to a buffer as long as the buffer has a use. A frontend's references
 * may outlive the pool. All functions must be called on the event loop thread. */

#include "common/base/map.h"
#include "services/gateway/request/watch_response.h"

struct buffer_pool {
    /* Maps the hash of a buffer's contents to the buffer. */
    struct nk_map by_hash;
    uint64_t seed;

    /* The memory of each use, including the bookkeeping. A buffer counts once for each kind of use
     * that it has, however many watches share it. */
    size_t bytes[WATCH_BUFFER_USE_COUNT];

    /* The total size of the contents of all buffers. */
    size_t total_bytes;
};

void buffer_pool_init(struct buffer_pool *pool, uint64_t random_seed);

/* No buffer may have a use. */
void buffer_pool_deinit(struct buffer_pool *pool);

/* Returns a buffer with the contents of `bytes`, and adds a use to it. */
struct watch_buffer *buffer_pool_intern(struct buffer_pool *pool, struct nk_bytes bytes,
                                        enum watch_buffer_use use);

/* These functions add a use to a buffer that already has one, and remove a use. */
void buffer_pool_acquire(struct buffer_pool *pool, struct watch_buffer *buffer,
                         enum watch_buffer_use use);
void buffer_pool_release(struct buffer_pool *pool, struct watch_buffer *buffer,
                         enum watch_buffer_use use);

/* Returns the part of buffer_pool.bytes[use] for which one use of the buffer is responsible. */
size_t buffer_pool_share(const struct watch_buffer *buffer, enum watch_buffer_use use);
