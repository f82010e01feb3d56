#pragma once

/* A pool of memory chunks for memtables. The chunks of a freed memtable are reused as long as the
 * pool stays within the write buffer budget. Must be used only on the event loop thread. */

#include <stdint.h>

#include "common/env/meter.h"

#define LSM_CHUNK_BYTES_MIN   ((size_t)1024)
#define LSM_CHUNK_BYTES_MAX   ((size_t)1 << 20)

/* There is one size class for each power of two from the minimum to the maximum size. */
#define LSM_CHUNK_CLASS_COUNT 11

struct lsm_chunk {
    struct lsm_chunk *next;

    /* The size of the chunk, including this header. */
    size_t size_bytes;
};

struct lsm_chunk_pool {
    struct lsm_chunk *idle[LSM_CHUNK_CLASS_COUNT];

    /* The total size of all chunks, whether in use or idle. */
    size_t held_bytes;
    size_t idle_bytes;

    /* Idle chunks are freed while held_bytes exceeds this budget. */
    size_t budget_bytes;
    struct nk_gauge *in_use_bytes;
};

void lsm_chunk_pool_init(struct lsm_chunk_pool *pool, size_t budget_bytes,
                         struct nk_gauge *in_use_bytes);

/* Frees the idle chunks. All chunks must have been returned to the pool. */
void lsm_chunk_pool_deinit(struct lsm_chunk_pool *pool);

/* Frees the largest idle chunk, if there is one. */
void lsm_chunk_pool_shrink(struct lsm_chunk_pool *pool);

/* Returns a chunk of exactly `size_bytes`, with its header initialized and `next` set to NULL. Only
 * chunks whose size matches a size class are reused. */
struct lsm_chunk *lsm_chunk_take(struct lsm_chunk_pool *pool, size_t size_bytes);

/* Returns a list of chunks, linked by `next`, to the pool. The list may be empty. */
void lsm_chunk_return(struct lsm_chunk_pool *pool, struct lsm_chunk *chunks);
