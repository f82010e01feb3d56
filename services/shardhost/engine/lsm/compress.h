#pragma once

/* Block compression. These functions are stateless and thread-safe. */

#include "services/shardhost/engine/lsm/lsm.h"

/* Compresses `raw` and appends it to `out`. If compression saves less than an eighth, the data is
 * appended uncompressed. Returns the compression type that was used. */
enum lsm_compression lsm_compress(enum lsm_compression wanted, struct nk_bytes raw,
                                  struct nk_buf *out);

/* Decompresses `stored` into the `raw_size` bytes at `out`. Returns NK_CORRUPT if the compression
 * type is unknown or the data does not decompress to exactly that size. */
enum nk_err lsm_decompress(uint8_t type, struct nk_bytes stored, uint8_t *out, size_t raw_size);
