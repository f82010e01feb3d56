#include "json_body.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define BLOCK_BYTES  ((size_t)(32 * NK_KIB))

#define ESCAPE_BYTES ((size_t)6)

static const char hex_digits[16] = {'0', '1', '2', '3', '4', '5', '6', '7',
                                    '8', '9', 'a', 'b', 'c', 'd', 'e', 'f'};

struct json_body {
    /* The index of the next byte of `data`, and how much of its escape has been sent. */
    size_t position;
    size_t escape_offset;
    size_t size;
    uint8_t data[];
};

/* Returns whether a stored byte represents an escape. Valid JSON contains no control characters
 * other than whitespace. */
static bool represents_escape(uint8_t byte)
{
    return byte < 0x20 && byte != '\t' && byte != '\n' && byte != '\r';
}

static ssize_t read_json_body(void *ctx, uint64_t, char *out, size_t capacity)
{
    struct json_body *body = ctx;
    size_t size = 0;
    while (size < capacity && body->position < body->size) {
        uint8_t byte = body->data[body->position];
        if (represents_escape(byte)) {
            const char escape[] = {
                '\\', 'u', '0', '0', hex_digits[byte >> 4], hex_digits[byte & 15]};
            out[size++] = escape[body->escape_offset];
            body->escape_offset = (body->escape_offset + 1) % ESCAPE_BYTES;
        } else {
            out[size++] = (char)byte;
        }
        body->position += body->escape_offset == 0;
    }
    return size > 0 ? (ssize_t)size : MHD_CONTENT_READER_END_OF_STREAM;
}

struct MHD_Response *create_json_response(struct nk_bytes body, size_t *out_bytes)
{
    size_t escaped_size = body.size;
    for (size_t i = 0; i < body.size; i++) {
        escaped_size += represents_escape(body.data[i]) ? ESCAPE_BYTES - 1 : 0;
    }
    if (escaped_size == body.size) {
        return NULL;
    }
    struct json_body *stored = nk_alloc(sizeof *stored + body.size);
    *stored = (struct json_body){.size = body.size};
    memcpy(stored->data, body.data, body.size);
    size_t block_bytes = nk_min_size(escaped_size, BLOCK_BYTES);
    struct MHD_Response *response = MHD_create_response_from_callback(
        escaped_size, block_bytes, read_json_body, stored, nk_free);
    NK_ASSERT(response != NULL);
    *out_bytes = body.size + block_bytes;
    return response;
}
