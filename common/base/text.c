#include "common/base/text.h"

#include <stdckdint.h>
#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/units.h"

void nk_text_init(struct nk_text *text, char *memory, size_t capacity)
{
    NK_ASSERT(capacity > 0);
    text->data = memory;
    text->size = 0;
    text->capacity = capacity;
    text->truncated = false;
    text->data[0] = '\0';
}

void nk_text_vprintf(struct nk_text *text, const char *format, va_list arguments)
{
    size_t available = text->capacity - text->size;
    int length = vsnprintf(text->data + text->size, available, format, arguments);
    NK_ASSERT(length >= 0);
    if ((size_t)length < available) {
        text->size += (size_t)length;
    } else {
        text->size = text->capacity - 1;
        text->truncated = true;
    }
}

void nk_text_printf(struct nk_text *text, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    nk_text_vprintf(text, format, arguments);
    va_end(arguments);
}

void nk_text_add_bytes(struct nk_text *text, struct nk_bytes bytes)
{
    size_t available = text->capacity - 1 - text->size;
    size_t size = bytes.size;
    if (size > available) {
        size = available;
        text->truncated = true;
    }
    if (size > 0) {
        memcpy(text->data + text->size, bytes.data, size);
    }
    text->size += size;
    text->data[text->size] = '\0';
}

void nk_text_add(struct nk_text *text, const char *string)
{
    nk_text_add_bytes(text, nk_bytes_of_string(string));
}

void nk_text_add_u64(struct nk_text *text, uint64_t number)
{
    char digits[20];
    size_t at = sizeof digits;
    do {
        digits[--at] = (char)('0' + number % 10);
        number /= 10;
    } while (number > 0);
    nk_text_add_bytes(text, nk_bytes_of(digits + at, sizeof digits - at));
}

void nk_text_add_hex(struct nk_text *text, uint64_t number, unsigned digits)
{
    NK_ASSERT(digits >= 1);
    NK_ASSERT(digits <= 16);
    char out[16];
    for (unsigned i = 0; i < digits; i++) {
        out[digits - 1 - i] = "0123456789abcdef"[(number >> (4 * i)) & 15];
    }
    nk_text_add_bytes(text, nk_bytes_of(out, digits));
}

void nk_text_add_escaped(struct nk_text *text, struct nk_bytes bytes)
{
    for (size_t i = 0; i < bytes.size; i++) {
        uint8_t byte = bytes.data[i];
        if (byte >= 0x20 && byte < 0x7f && byte != '\\') {
            nk_text_add_bytes(text, nk_bytes_of(&byte, 1));
        } else {
            nk_text_add(text, "\\x");
            nk_text_add_hex(text, byte, 2);
        }
    }
}

void nk_text_add_printable(struct nk_text *text, struct nk_bytes message)
{
    for (size_t i = 0; i < message.size; i++) {
        if (message.data[i] == '\\') {
            nk_text_add(text, "\\");
        } else {
            nk_text_add_escaped(text, nk_bytes_of(message.data + i, 1));
        }
    }
}

bool nk_text_parse_u64(struct nk_bytes digits, uint64_t *out_number)
{
    if (digits.size == 0) {
        return false;
    }
    uint64_t number = 0;
    for (size_t i = 0; i < digits.size; i++) {
        uint8_t byte = digits.data[i];
        if (byte < '0' || byte > '9') {
            return false;
        }
        if (ckd_mul(&number, number, 10) || ckd_add(&number, number, byte - '0')) {
            return false;
        }
    }
    *out_number = number;
    return true;
}

size_t nk_edit_distance(struct nk_bytes input, struct nk_bytes known)
{
    NK_ASSERT(known.size <= NK_EDIT_DISTANCE_BYTES_MAX);

    /* Only one row of the matrix is needed at a time. */
    size_t row[NK_EDIT_DISTANCE_BYTES_MAX + 1];
    for (size_t j = 0; j <= known.size; j++) {
        row[j] = j;
    }
    for (size_t i = 0; i < input.size; i++) {
        size_t diagonal = row[0];
        row[0] = i + 1;
        for (size_t j = 0; j < known.size; j++) {
            size_t replaced = diagonal + (input.data[i] == known.data[j] ? 0 : 1);
            diagonal = row[j + 1];
            row[j + 1] = nk_min_size(replaced, nk_min_size(row[j], row[j + 1]) + 1);
        }
    }
    return row[known.size];
}
