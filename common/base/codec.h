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
    nk_put_u16(out, (uint16_t)value);
    nk_put_u16(out + 2, (uint16_t)(value >> 16));
}

static inline void nk_put_u64(uint8_t *out, uint64_t value)
{
    nk_put_u32(out, (uint32_t)value);
    nk_put_u32(out + 4, (uint32_t)(value >> 32));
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
static inline size_t nk_put_varint(uint8_t *out, uint64_t value)
{
    size_t size = 0;
    while (value >= 0x80) {
        out[size++] = (uint8_t)(value | 0x80);
        value >>= 7;
    }
    out[size++] = (uint8_t)value;
    return size;
}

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

/* Returns a view of the next `size` bytes of the input. */
static inline struct nk_bytes nk_read_bytes(struct nk_reader *reader, uint64_t size)
{
    if (reader->failed || size > nk_reader_remaining(reader)) {
        reader->failed = true;
        return nk_bytes_of(NULL, 0);
    }
    if (size == 0) {
        return nk_bytes_of(reader->next, 0);
    }
    struct nk_bytes bytes = nk_bytes_of(reader->next, (size_t)size);
    reader->next += size;
    return bytes;
}

static inline uint8_t nk_read_u8(struct nk_reader *reader)
{
    struct nk_bytes bytes = nk_read_bytes(reader, 1);
    return bytes.size == 1 ? bytes.data[0] : 0;
}

static inline uint16_t nk_read_u16(struct nk_reader *reader)
{
    struct nk_bytes bytes = nk_read_bytes(reader, 2);
    return bytes.size == 2 ? nk_get_u16(bytes.data) : 0;
}

static inline uint32_t nk_read_u32(struct nk_reader *reader)
{
    struct nk_bytes bytes = nk_read_bytes(reader, 4);
    return bytes.size == 4 ? nk_get_u32(bytes.data) : 0;
}

static inline uint64_t nk_read_u64(struct nk_reader *reader)
{
    struct nk_bytes bytes = nk_read_bytes(reader, 8);
    return bytes.size == 8 ? nk_get_u64(bytes.data) : 0;
}

/* Reads a varint. Fails if the value overflows or the encoding is not the shortest possible. */
uint64_t nk_read_varint(struct nk_reader *reader);
