#pragma once

/* Iterates over the fields of a protobuf message without allocating or copying. See
 * https://protobuf.dev/programming-guides/encoding.
 *
 * Any input that this parser accepts is also accepted by protobuf-c (tests/fuzz/request_fuzz.c).
 * Groups are rejected. Padded varints are accepted because some encoders produce them. Tags and
 * lengths may have up to 5 bytes, and values up to 10. */

#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/err.h"

enum wire_type {
    WIRE_VARINT = 0,
    WIRE_FIXED64 = 1,
    WIRE_BYTES = 2,
    WIRE_FIXED32 = 5,
};

struct wire_field {
    /* The field number, from 1 to 2^29 - 1. */
    uint32_t number;
    enum wire_type type;

    /* The value of a varint or fixed-width field. */
    uint64_t value;

    /* The contents of a WIRE_BYTES field, which point into the input. */
    struct nk_bytes bytes;
};

/* Reads the field at `*position`, which starts at 0, and advances past it. Returns NK_NOT_FOUND at
 * the end of the message, or NK_INVALID if the message is malformed. */
enum nk_err wire_next(struct nk_bytes message, size_t *position, struct wire_field *out_field);

/* Finds the value of a uint32 field, which is 0 if the field is absent. Returns false if the
 * message is malformed or the field has another type. */
bool wire_find_u32(struct nk_bytes message, uint32_t number, uint32_t *out_value);

/* ---- Encoding ---- */

#define WIRE_HEADER_BYTES_MAX (1 + NK_VARINT_BYTES_MAX)

/* Writes the tag of a field whose number is below 16, and a varint that is either the field's value
 * or its length. Returns the number of bytes written. */
size_t wire_put_header(uint8_t *out, uint32_t number, enum wire_type type, uint64_t varint);

/* Appends the same bytes to `out`. */
void wire_add_header(struct nk_buf *out, uint32_t number, enum wire_type type, uint64_t varint);
