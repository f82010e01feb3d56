#pragma once

/* Encodes and decodes little-endian fixed-width integers and LEB128 varints.
 *
 * The nk_put functions assume that the output buffer is large enough. An nk_reader checks bounds
 * and remembers the first failure, so a decoder needs to check for errors only once, at the end. */

#include "common/base/bytes.h"

#define NK_VARINT_BYTES_MAX ((size_t)10)

static inline void nk_put_u16(uint8_t *out, uint16_t value)
{
    out[0] = (uint8_t)value;
    out[1] = (uint8_t)(value >> 8);
}

static inline void nk_put_u32(uint8_t *out, uint32_t value)
{
    for (size_t i = 0; i < 4; i++) {
        out[i] = (uint8_t)(value >> (8 * i));
    }
}

static inline void nk_put_u64(uint8_t *out, uint64_t value)
{
    for (size_t i = 0; i < 8; i++) {
        out[i] = (uint8_t)(value >> (8 * i));
    }
}

static inline uint16_t nk_get_u16(const uint8_t *in)
{
    return (uint16_t)(in[0] | in[1] << 8);
}

static inline uint32_t nk_get_u32(const uint8_t *in)
{
    return (uint32_t)in[0] | (uint32_t)in[1] << 8 | (uint32_t)in[2] << 16 | (uint32_t)in[3] << 24;
}

static inline uint64_t nk_get_u64(const uint8_t *in)
{
    return (uint64_t)nk_get_u32(in) | (uint64_t)nk_get_u32(in + 4) << 32;
}

/* Writes a varint and returns its length, which is at most NK_VARINT_BYTES_MAX. */
size_t nk_put_varint(uint8_t *out, uint64_t value);

struct nk_reader {
    const uint8_t *next;
    const uint8_t *end;

    /* Set by the first failed read. Later reads return zero or an empty view and consume no
     * input. */
    bool failed;
};

static inline struct nk_reader nk_reader_of(struct nk_bytes bytes)
{
    /* Pointer arithmetic on NULL is undefined, even with an offset of 0. */
    const uint8_t *end = bytes.size > 0 ? bytes.data + bytes.size : bytes.data;
    struct nk_reader reader = {bytes.data, end, false};
    return reader;
}

static inline size_t nk_reader_remaining(const struct nk_reader *reader)
{
    return (size_t)(reader->end - reader->next);
}

uint8_t nk_read_u8(struct nk_reader *reader);
uint16_t nk_read_u16(struct nk_reader *reader);
uint32_t nk_read_u32(struct nk_reader *reader);
uint64_t nk_read_u64(struct nk_reader *reader);

/* Reads a varint. Fails if the value overflows or the encoding is not the shortest possible. */
uint64_t nk_read_varint(struct nk_reader *reader);

/* Returns a view of the next `size` bytes of the input. */
struct nk_bytes nk_read_bytes(struct nk_reader *reader, uint64_t size);
