#pragma once

/* The responses of key watches. A response consists of immutable, reference-counted buffers, so
 * that any number of watches can send an event without copying it. The buffers of one user belong
 * to a *pool*, which stores equal contents once and charges them to the user until they are freed.
 * All functions are thread-safe. */

#include <stdatomic.h>

#include "common/accounts/accounts.h"
#include "common/base/buf.h"

/* The approximate size of a buffer's header and of its entry in the pool. */
#define WATCH_BUFFER_OVERHEAD_BYTES ((size_t)192)

/* One or more complete fields of a packed norikv.v1.WatchResponse. */
struct watch_buffer {
    /* These fields are private. */
    _Atomic size_t ref_count;
    struct watch_pool *pool;
    uint64_t hash;

    /* This field is private to watch/event_queue.c. */
    size_t queued_count;

    size_t size;
    uint8_t data[];
};

/* Creates a pool. The sizes of its buffers are added to `gauge` until watch_pool_close. `budget`
 * must outlive all of the buffers. */
struct watch_pool *watch_pool_open(struct nk_budget *budget, nk_user_id user, uint64_t random_seed,
                                   struct nk_gauge *gauge);

/* Sets *pool to NULL. The pool and its charge remain until its last buffer has been freed. */
void watch_pool_close(struct watch_pool **pool);

/* Returns a new reference to a buffer with the contents of `bytes`. */
struct watch_buffer *watch_pool_intern(struct watch_pool *pool, struct nk_bytes bytes);

/* These functions charge and release other memory that the user's watches share. */
void watch_pool_add(struct watch_pool *pool, size_t bytes);
void watch_pool_remove(struct watch_pool *pool, size_t bytes);

/* Returns all memory of the pool, including the overhead. */
size_t watch_pool_bytes(const struct watch_pool *pool);

/* Returns a copy of `bytes` that has one reference and is not charged. */
struct watch_buffer *watch_buffer_new(struct nk_bytes bytes);

/* Adds a reference and returns the buffer. */
struct watch_buffer *watch_buffer_ref(struct watch_buffer *buffer);
void watch_buffer_unref(struct watch_buffer *buffer);

static inline struct nk_bytes watch_buffer_bytes(const struct watch_buffer *buffer)
{
    return nk_bytes_of(buffer->data, buffer->size);
}

/* A packed norikv.v1.WatchResponse, which is the concatenation of its parts. */
struct watch_response {
    struct watch_buffer *const *parts;
    size_t part_count;

    /* The total size of the parts. */
    size_t size;
};

/* Returns a response that has its own references to the same parts, and charges the caller's record
 * of it to their pool. The caller releases it with watch_response_deinit, and may keep it after
 * the watch has closed. */
struct watch_response watch_response_clone(const struct watch_response *response);

/* Releases a clone and leaves it empty. Accepts a zeroed struct. */
void watch_response_deinit(struct watch_response *response);

/* Appends the packed message to `out`. */
void watch_response_copy(const struct watch_response *response, struct nk_buf *out);
