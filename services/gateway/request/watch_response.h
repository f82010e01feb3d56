#pragma once

/* The responses of key watches. A response consists of immutable, reference-counted buffers, so
 * that any number of watches can send an event without copying it. All functions are
 * thread-safe. */

#include <stdatomic.h>

#include "common/base/buf.h"

/* The reasons for which the event loop holds a buffer (watch/buffer_pool.h). */
enum watch_buffer_use {
    /* The event is being offered to the watches of its key. */
    WATCH_BUFFER_OFFERED,

    /* The event is in the queue of a watch that cannot send it yet. */
    WATCH_BUFFER_QUEUED,

    /* The buffer is part of a response that the frontend has not consumed. */
    WATCH_BUFFER_SENT,
    WATCH_BUFFER_USE_COUNT,
};

/* One or more complete fields of a packed norikv.v1.WatchResponse. */
struct watch_buffer {
    _Atomic size_t ref_count;

    /* These fields are private to watch/buffer_pool.c. */
    uint64_t hash;
    uint32_t use_counts[WATCH_BUFFER_USE_COUNT];

    /* This field is private to watch_orphans.c. */
    uint32_t orphan_count;

    size_t size;
    uint8_t data[];
};

/* Returns a copy of `bytes` with one reference. */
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

/* Returns a response that has its own references to the same parts. The caller releases it with
 * watch_response_deinit. */
struct watch_response watch_response_clone(const struct watch_response *response);

/* Releases a clone and leaves it empty. Accepts a zeroed struct. */
void watch_response_deinit(struct watch_response *response);

/* Appends the packed message to `out`. */
void watch_response_copy(const struct watch_response *response, struct nk_buf *out);
