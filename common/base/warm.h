#pragma once

/* Warming loads memory into the CPU cache before it is needed. It never changes any result. The
 * term distinguishes it from prefetching, which in this project means reading from disk.
 *
 * A module's warm function takes a `depth`. At depth 0, it requests the object itself without
 * reading it. At each further depth, it follows the pointers that the previous depth has loaded. A
 * caller that takes many objects through one depth at a time overlaps their cache misses. See Chen
 * et al., "Improving Hash Join Performance through Prefetching", 2004. */

#include <stddef.h>
#include <stdint.h>

#define NK_CACHE_LINE_BYTES ((size_t)64)

/* The number of depths, and the maximum number of objects that are warmed together. */
#define NK_WARM_DEPTHS      3
#define NK_WARM_GROUP_MAX   ((size_t)16)

/* Requests the cache lines of `size` bytes at `memory`. The address need not be valid. */
static inline void nk_warm(const void *memory, size_t size)
{
    uintptr_t start = (uintptr_t)memory;
    for (uintptr_t line = start & ~(NK_CACHE_LINE_BYTES - 1); line < start + size;
         line += NK_CACHE_LINE_BYTES) {
        __builtin_prefetch((const void *)line);

        /* GCC removes calls to a function whose only effect is a prefetch. */
        __asm__ volatile("");
    }
}
