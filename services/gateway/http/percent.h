#pragma once

/* Decodes percent-encoding (RFC 3986, section 2.1). A '+' is not decoded as a space. */

#include "common/base/bytes.h"

/* Writes up to `capacity` decoded bytes to `out`, and sets *out_size to the full decoded size.
 * `out` may be the memory of `text`. Returns false if a '%' is not followed by two hexadecimal
 * digits. */
bool http_percent_decode(struct nk_bytes text, uint8_t *out, size_t capacity, size_t *out_size);
