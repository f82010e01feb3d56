#pragma once

/* A growable byte buffer. A zeroed struct is a valid empty buffer, and `data` is NULL only while
 * `capacity` is 0. Any call that may grow the buffer invalidates pointers into it. */

#include <inttypes.h>

#include "common/base/bytes.h"

struct nk_buf {
    uint8_t *data;
    size_t size;
    size_t capacity;
};

void nk_buf_init(struct nk_buf *buf);

/* Frees the memory. The buffer is then empty and can be reused. */
void nk_buf_deinit(struct nk_buf *buf);

/* Ensures that `extra` more bytes can be appended without reallocating. */
void nk_buf_reserve(struct nk_buf *buf, size_t extra);

/* Increases `size` by `extra` and returns a pointer to the new, uninitialized bytes. */
uint8_t *nk_buf_extend(struct nk_buf *buf, size_t extra);

void nk_buf_append(struct nk_buf *buf, struct nk_bytes bytes);

/* Appends `text` without its terminating NUL. */
void nk_buf_append_string(struct nk_buf *buf, const char *text);
void nk_buf_append_u8(struct nk_buf *buf, uint8_t value);
void nk_buf_append_varint(struct nk_buf *buf, uint64_t value);

/* Appends formatted output, like printf, without a terminating NUL. No argument may point into the
 * buffer. */
__attribute__((format(printf, 2, 3))) void nk_buf_printf(struct nk_buf *buf, const char *format,
                                                         ...);

/* Empties the buffer without freeing its memory. */
static inline void nk_buf_clear(struct nk_buf *buf)
{
    buf->size = 0;
}

/* Empties a long-lived buffer, and frees its memory if the buffer is large and was mostly unused.
 * The buffer therefore keeps its memory while its contents remain large, but not after a burst. */
void nk_buf_recycle(struct nk_buf *buf);

static inline struct nk_bytes nk_buf_bytes(const struct nk_buf *buf)
{
    return nk_bytes_of(buf->data, buf->size);
}
