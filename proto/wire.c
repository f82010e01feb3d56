#include "proto/wire.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#define WIRE_FIELD_NUMBER_MAX ((uint64_t)(1 << 29) - 1)

/* The maximum encoded size of a tag or a length. */
#define WIRE_HEAD_BYTES_MAX   ((size_t)5)

static bool read_varint(struct nk_bytes message, size_t *position, size_t bytes_max,
                        uint64_t *out_value);
static bool skip_bytes(struct nk_bytes message, size_t *position, uint64_t size, size_t *out_start);

enum nk_err wire_next(struct nk_bytes message, size_t *position, struct wire_field *out_field)
{
    NK_ASSERT(*position <= message.size);
    if (*position == message.size) {
        return NK_NOT_FOUND;
    }
    size_t next = *position;
    uint64_t tag = 0;
    if (!read_varint(message, &next, WIRE_HEAD_BYTES_MAX, &tag) || tag >> 3 == 0 ||
        tag >> 3 > WIRE_FIELD_NUMBER_MAX) {
        return NK_INVALID;
    }
    struct wire_field field = {.number = (uint32_t)(tag >> 3), .type = (enum wire_type)(tag & 7)};
    size_t start = 0;
    bool complete = false;
    switch (field.type) {
    case WIRE_VARINT:
        complete = read_varint(message, &next, NK_VARINT_BYTES_MAX, &field.value);
        break;
    case WIRE_FIXED64:
        complete = skip_bytes(message, &next, 8, &start);
        field.value = complete ? nk_get_u64(message.data + start) : 0;
        break;
    case WIRE_BYTES: {
        uint64_t size = 0;
        complete = read_varint(message, &next, WIRE_HEAD_BYTES_MAX, &size) &&
                   skip_bytes(message, &next, size, &start);
        field.bytes = complete ? nk_bytes_of(message.data + start, (size_t)size) : field.bytes;
        break;
    }
    case WIRE_FIXED32:
        complete = skip_bytes(message, &next, 4, &start);
        field.value = complete ? nk_get_u32(message.data + start) : 0;
        break;

    /* Groups and undefined wire types are rejected. */
    default:
        break;
    }
    if (!complete) {
        return NK_INVALID;
    }
    *position = next;
    *out_field = field;
    return NK_OK;
}

static inline bool read_varint(struct nk_bytes message, size_t *position, size_t bytes_max,
                               uint64_t *out_value)
{
    if (*position < message.size && message.data[*position] < 0x80) {
        *out_value = message.data[(*position)++];
        return true;
    }
    uint64_t value = 0;
    size_t remaining = nk_min_size(message.size - *position, bytes_max);
    for (size_t i = 0; i < remaining; i++) {
        uint8_t byte = message.data[*position + i];

        /* Only the lowest bit of the tenth byte is used. */
        value |= (uint64_t)(byte & 0x7f) << (7 * i);
        if (byte < 0x80) {
            *position += i + 1;
            *out_value = value;
            return true;
        }
    }
    return false;
}

static bool skip_bytes(struct nk_bytes message, size_t *position, uint64_t size, size_t *out_start)
{
    if (size > message.size - *position) {
        return false;
    }
    *out_start = *position;
    *position += (size_t)size;
    return true;
}

bool wire_find_u32(struct nk_bytes message, uint32_t number, uint32_t *out_value)
{
    uint32_t value = 0;
    struct wire_field field;
    enum nk_err err;
    for (size_t position = 0; (err = wire_next(message, &position, &field)) == NK_OK;) {
        if (field.number == number && field.type != WIRE_VARINT) {
            return false;
        }
        value = field.number == number ? (uint32_t)field.value : value;
    }
    if (err == NK_NOT_FOUND) {
        *out_value = value;
    }
    return err == NK_NOT_FOUND;
}

size_t wire_put_header(uint8_t *out, uint32_t number, enum wire_type type, uint64_t varint)
{
    NK_ASSERT(number < 16);
    out[0] = (uint8_t)(number << 3 | type);
    return 1 + nk_put_varint(out + 1, varint);
}

void wire_add_header(struct nk_buf *out, uint32_t number, enum wire_type type, uint64_t varint)
{
    uint8_t header[WIRE_HEADER_BYTES_MAX];
    nk_buf_append(out, nk_bytes_of(header, wire_put_header(header, number, type, varint)));
}
