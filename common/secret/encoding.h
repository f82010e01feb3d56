#pragma once

/* Base64 and hexadecimal encoding, implemented with libsodium. All functions are thread-safe. */

#include "common/base/buf.h"

/* Appends the padded base64 encoding of `bytes` (RFC 4648, section 4), without a NUL. */
void nk_base64_encode(struct nk_bytes bytes, struct nk_buf *out);

/* Appends the decoded bytes. Returns false and appends nothing if `text` is not padded base64. */
bool nk_base64_decode(const char *text, struct nk_buf *out);

/* Writes 2 * bytes.size lowercase hexadecimal digits and a NUL to `out`. */
void nk_hex_encode(struct nk_bytes bytes, char *out);

/* Decodes the first 2 * size characters of `text`. Returns false unless all are hex digits. */
bool nk_hex_decode(const char *text, size_t size, uint8_t *out);
