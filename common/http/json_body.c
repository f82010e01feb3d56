#include "json_body.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define BLOCK_BYTES  ((size_t)(32 * NK_KIB))

#define ESCAPE_START "\\u00"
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

/* Returns the byte that represents the escape at the start of `text`, or -1. If the backslash is
 * itself escaped, the expansion still restores the same text. */
static int parse_escape(const uint8_t *text, size_t size)
{
    if (text[0] != '\\' || size < ESCAPE_BYTES || memcmp(text, ESCAPE_START, 4) != 0 ||
        (text[4] != '0' && text[4] != '1')) {
        return -1;
    }
    const char *digit = memchr(hex_digits, text[5], sizeof hex_digits);
    int byte = digit != NULL ? (text[4] - '0') * 16 + (int)(digit - hex_digits) : -1;
    return byte >= 0 && represents_escape((uint8_t)byte) ? byte : -1;
}

static ssize_t read_json_body(void *ctx, uint64_t position, char *out, size_t capacity)
{
    (void)position;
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
    if (body.size <= BLOCK_BYTES || memmem(body.data, body.size, ESCAPE_START, 4) == NULL) {
        return NULL;
    }
    struct json_body *stored = nk_alloc(sizeof *stored + body.size);
    memset(stored, 0, sizeof *stored);
    for (size_t i = 0; i < body.size;) {
        int byte = parse_escape(body.data + i, body.size - i);
        stored->data[stored->size++] = byte >= 0 ? (uint8_t)byte : body.data[i];
        i += byte >= 0 ? ESCAPE_BYTES : 1;
    }
    stored = nk_realloc(stored, sizeof *stored + stored->size);
    struct MHD_Response *response =
        MHD_create_response_from_callback(body.size, BLOCK_BYTES, read_json_body, stored, nk_free);
    NK_ASSERT(response != NULL);
    *out_bytes = stored->size + BLOCK_BYTES;
    return response;
}
