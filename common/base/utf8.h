#pragma once

/* Validates UTF-8 according to RFC 3629, which forbids overlong encodings, surrogates and code
 * points above U+10FFFF. */

#include "common/base/bytes.h"

bool nk_utf8_valid(struct nk_bytes bytes);

/* Decodes the first character in `bytes` and returns its size. Returns 0 if `bytes` is empty or the
 * character is invalid, in which case *out_code_point is unspecified. */
size_t nk_utf8_decode(struct nk_bytes bytes, uint32_t *out_code_point);

/* Prepares a NUL-terminated string for use in a status message by replacing control characters and
 * invalid bytes with '?'. This includes a partial character left by truncation. */
void nk_utf8_sanitize(char *text);
