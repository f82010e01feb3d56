#pragma once

/* Formats sizes for display. The function keeps no state and may be called on any thread. */

#include <stdint.h>

#define NK_SIZE_TEXT_BYTES 32

/* Writes a size such as "1.5 GiB", and returns `out`. */
const char *nk_size_text(uint64_t bytes, char out[NK_SIZE_TEXT_BYTES]);
