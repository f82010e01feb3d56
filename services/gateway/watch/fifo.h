#pragma once

/* A first-in, first-out queue of equally sized elements, which are contiguous in memory. A zeroed
 * struct is an empty queue, and an empty queue holds no memory. All sizes are in bytes. */

#include "common/base/buf.h"

struct fifo {
    struct nk_buf memory;

    /* The offset of the first element in `memory`. */
    size_t start;
};

static inline bool fifo_is_empty(const struct fifo *fifo)
{
    return fifo->memory.size == 0;
}

static inline size_t fifo_count(const struct fifo *fifo, size_t element_size)
{
    return (fifo->memory.size - fifo->start) / element_size;
}

/* Returns the first element, or NULL. The pointer is valid until the queue is modified. */
static inline void *fifo_first(const struct fifo *fifo)
{
    return fifo_is_empty(fifo) ? NULL : fifo->memory.data + fifo->start;
}

static inline void fifo_push(struct fifo *fifo, const void *element, size_t element_size)
{
    nk_buf_append(&fifo->memory, nk_bytes_of(element, element_size));
}

/* Removes the first element. Takes amortized constant time. */
static inline void fifo_pop(struct fifo *fifo, size_t element_size)
{
    fifo->start += element_size;
    size_t remaining_size = fifo->memory.size - fifo->start;
    if (remaining_size <= fifo->start) {
        struct nk_buf remaining = {0};
        if (remaining_size > 0) {
            nk_buf_append(&remaining, nk_bytes_of(fifo_first(fifo), remaining_size));
        }
        nk_buf_deinit(&fifo->memory);
        *fifo = (struct fifo){.memory = remaining};
    }
}
