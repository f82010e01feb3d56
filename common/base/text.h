#pragma once

/* A string builder over a fixed-size buffer that the caller owns. Output that does not fit is
 * dropped and sets `truncated`. The string is always NUL-terminated. */

#include <inttypes.h>
#include <stdarg.h>

#include "common/base/bytes.h"

struct nk_text {
    char *data;
    /* The length without the terminating NUL. Always less than `capacity`. */
    size_t size;
    size_t capacity;
    bool truncated;
};

/* Initializes an empty string in `memory`. `capacity` must be positive. */
void nk_text_init(struct nk_text *text, char *memory, size_t capacity);

/* Appends formatted output, like printf. No argument may point into the text's own buffer. */
__attribute__((format(printf, 2, 3))) void nk_text_printf(struct nk_text *text, const char *format,
                                                          ...);
__attribute__((format(printf, 2, 0))) void nk_text_vprintf(struct nk_text *text, const char *format,
                                                           va_list arguments);

void nk_text_add(struct nk_text *text, const char *string);
void nk_text_add_bytes(struct nk_text *text, struct nk_bytes bytes);
void nk_text_add_u64(struct nk_text *text, uint64_t number);

/* Appends the low `digits` hexadecimal digits of `number`, padded with zeros. */
void nk_text_add_hex(struct nk_text *text, uint64_t number, unsigned digits);

/* Appends `bytes`, escaping backslashes and all bytes outside printable ASCII as \xNN. */
void nk_text_add_escaped(struct nk_text *text, struct nk_bytes bytes);

/* Appends a message that may already contain escapes. It is like nk_text_add_escaped, but preserves
 * backslashes. */
void nk_text_add_printable(struct nk_text *text, struct nk_bytes message);

/* Parses a decimal number. Returns false if the input is empty, contains anything other than digits
 * or overflows 64 bits. */
bool nk_text_parse_u64(struct nk_bytes digits, uint64_t *out_number);

#define NK_EDIT_DISTANCE_BYTES_MAX ((size_t)64)

/* Returns the Levenshtein distance between two strings. `known` must not be longer than
 * NK_EDIT_DISTANCE_BYTES_MAX. */
size_t nk_edit_distance(struct nk_bytes input, struct nk_bytes known);
