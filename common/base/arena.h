#pragma once

/* A bump allocator whose blocks are all freed together. Blocks are 16-byte aligned. Not
 * thread-safe. */

#include <stddef.h>

struct nk_arena_chunk;

struct nk_arena {
    /* The chunks, newest first. */
    struct nk_arena_chunk *chunks;

    /* The unused range of the newest chunk. */
    char *next;
    char *end;
    size_t chunk_size_bytes;

    /* The total size of the allocated blocks. */
    size_t used_bytes;

    /* The total size of the chunks. */
    size_t total_bytes;

    /* The limit on `used_bytes`, or 0 for no limit. */
    size_t limit_bytes;

    /* Whether nk_arena_try has failed since the last reset. */
    bool is_exhausted;
};

/* Initializes an empty arena. The first chunk is allocated on first use. */
void nk_arena_init(struct nk_arena *arena, size_t chunk_size_bytes, size_t limit_bytes);
void nk_arena_deinit(struct nk_arena *arena);

/* Frees all blocks, retaining the first chunk for reuse. */
void nk_arena_reset(struct nk_arena *arena);

/* Allocates a block. The allocation must not exceed the arena's limit. */
void *nk_arena_alloc(struct nk_arena *arena, size_t size);

/* Allocates a block, or returns NULL if that would exceed the arena's limit. */
void *nk_arena_try(struct nk_arena *arena, size_t size);
