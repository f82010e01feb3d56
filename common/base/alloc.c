#include "common/base/alloc.h"

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "common/base/assert.h"
#include "common/base/units.h"

/* Blocks up to this size may come from glibc's per-thread cache. The cache holds blocks of up to
 * 1,032 bytes, and the rest is a margin for other versions. */
#define CACHED_BLOCK_BYTES_MAX ((size_t)(4 * NK_KIB))

void *nk_alloc_try(size_t size)
{
    return malloc(size > 0 ? size : 1);
}

void *nk_alloc(size_t size)
{
    void *memory = nk_alloc_try(size);
    NK_ASSERT(memory != NULL);
    return memory;
}

void *nk_alloc_zero(size_t count, size_t size)
{
    NK_ASSERT(size == 0 || count <= SIZE_MAX / size);
    void *memory = calloc(count > 0 ? count : 1, size > 0 ? size : 1);
    NK_ASSERT(memory != NULL);
    return memory;
}

void *nk_realloc(void *memory, size_t size)
{
    NK_ASSERT(size > 0);
    void *moved = realloc(memory, size);
    NK_ASSERT(moved != NULL);
    return moved;
}

/* glibc caches small blocks in the thread that frees them, so a small block may belong to the heap
 * of any thread, and realloc() would grow the block in that heap. Every heap would eventually
 * retain the largest buffer of every thread, and the event loop would wait for the heap locks of
 * low-priority workers. A small block is therefore replaced. */
void *nk_enlarge(void *memory, size_t old_size, size_t size)
{
    NK_ASSERT(old_size < size);
    if (memory == NULL || old_size > CACHED_BLOCK_BYTES_MAX) {
        return nk_realloc(memory, size);
    }
    void *copy = memcpy(nk_alloc(size), memory, old_size);
    nk_free(memory);
    return copy;
}

void nk_free(void *memory)
{
    free(memory);
}

char *nk_strdup(const char *text)
{
    size_t size = strlen(text) + 1;
    char *copy = nk_alloc(size);
    memcpy(copy, text, size);
    return copy;
}

void *nk_grow(void *items, size_t count, size_t *capacity, size_t size)
{
    NK_ASSERT(count <= *capacity);
    if (count < *capacity) {
        return items;
    }
    NK_ASSERT(*capacity <= SIZE_MAX / 2 / size);
    *capacity = *capacity == 0 ? 16 : 2 * *capacity;
    return nk_enlarge(items, count * size, *capacity * size);
}
