#pragma once

/* Hexadecimal formatting for libraries in layers that cannot depend on the libsodium wrappers in
 * common/secret. This code does not run in constant time, so never use it for secrets. */

#include "common/base/text.h"

/* Appends two lowercase hexadecimal digits for each byte. */
static inline void nk_text_add_hex_bytes(struct nk_text *text, struct nk_bytes bytes)
{
    for (size_t i = 0; i < bytes.size; i++) {
        nk_text_add_hex(text, bytes.data[i], 2);
    }
}
