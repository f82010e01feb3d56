#pragma once

/* The framing that both persistent values of this library use: a 4-byte format version, a sequence
 * of 8-byte numbers, and the CRC-32C of all preceding bytes. Private to the library. */

#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/err.h"

#define ENVELOPE_VERSION ((uint32_t)1)

/* Starts a value, and returns the offset that envelope_end needs. */
static inline size_t envelope_begin(struct nk_buf *out)
{
    size_t start = out->size;
    nk_put_u32(nk_buf_extend(out, 4), ENVELOPE_VERSION);
    return start;
}

static inline void envelope_add(struct nk_buf *out, uint64_t number)
{
    nk_put_u64(nk_buf_extend(out, 8), number);
}

static inline void envelope_end(struct nk_buf *out, size_t start)
{
    uint32_t checksum = nk_crc32c(nk_bytes_of(out->data + start, out->size - start));
    nk_put_u32(nk_buf_extend(out, 4), checksum);
}

/* Returns a reader of the numbers, or NK_CORRUPT or NK_FORMAT_TOO_NEW. */
static inline enum nk_err envelope_open(struct nk_bytes bytes, struct nk_reader *out_reader)
{
    if (bytes.size < 8 || nk_get_u32(bytes.data + bytes.size - 4) !=
                              nk_crc32c(nk_bytes_of(bytes.data, bytes.size - 4))) {
        return NK_CORRUPT;
    }
    if (nk_get_u32(bytes.data) != ENVELOPE_VERSION) {
        return nk_get_u32(bytes.data) > ENVELOPE_VERSION ? NK_FORMAT_TOO_NEW : NK_CORRUPT;
    }
    *out_reader = nk_reader_of(nk_bytes_of(bytes.data + 4, bytes.size - 8));
    return NK_OK;
}
