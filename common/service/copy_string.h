#pragma once

#include <string.h>

#include "common/base/assert.h"

/* Copies a NUL-terminated string into a fixed-size field, and asserts that it fits. */
static inline void nk_copy_string(char *out, size_t capacity, const char *text)
{
    size_t size = strlen(text);
    NK_ASSERT(size < capacity);
    memcpy(out, text, size + 1);
}
