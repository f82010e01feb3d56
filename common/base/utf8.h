#pragma once

/* Validates UTF-8 according to RFC 3629, which forbids overlong encodings, surrogates and code
 * points above U+10FFFF. */

#include "common/base/bytes.h"

bool nk_utf8_valid(struct nk_bytes bytes);

/* Returns the length of the first character in `bytes`, or 0 if it is invalid. */
size_t nk_utf8_character_size(struct nk_bytes bytes);

/* Prepares a NUL-terminated string for use in a status message by replacing control characters and
 * invalid bytes with '?'. This includes a partial character left by truncation. */
void nk_utf8_sanitize(char *text);
