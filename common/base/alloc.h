#pragma once

/* Heap allocation. Every large consumer of memory has a budget in limits.h or in the configuration,
 * so running out of memory indicates a bug or an undersized machine. Except for nk_alloc_try, these
 * functions abort the process instead of returning NULL. */

#include <stddef.h>

#include "common/base/err.h"

void *nk_alloc(size_t size);

/* Allocates a zeroed array. Aborts if `count * size` overflows. */
void *nk_alloc_zero(size_t count, size_t size);

/* Resizes an allocation. `size` must be positive. */
void *nk_realloc(void *memory, size_t size);

/* Enlarges an allocation from `old_size` to `size` bytes, and returns the allocation, which may
 * have moved. Unlike nk_realloc, it does not grow a small block in the heap of another thread. Use
 * it for buffers that start small and can become large. */
[[nodiscard]] void *nk_enlarge(void *memory, size_t old_size, size_t size);

void nk_free(void *memory);

/* Returns NULL if the allocation fails. Use it for sizes that have no budget, such as a whole
 * file. */
void *nk_alloc_try(size_t size);

/* Returns a copy of `text`, which the caller frees with nk_free. */
char *nk_strdup(const char *text);

/* Ensures that an array of `count` items of `size` bytes can hold one more item, doubling *capacity
 * if the array is full. Returns the array, which may have moved. An empty array is NULL with a
 * capacity of 0. */
[[nodiscard]] void *nk_grow(void *items, size_t count, size_t *capacity, size_t size);
