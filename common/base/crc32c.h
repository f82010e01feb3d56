#pragma once

/* CRC-32C (Castagnoli), as specified in RFC 3720, appendix B.4. All NoriKV formats use it. */

#include "common/base/bytes.h"

/* Returns the CRC of the concatenation of A and `bytes`, where `crc` is the CRC of A. */
uint32_t nk_crc32c_extend(uint32_t crc, struct nk_bytes bytes);

static inline uint32_t nk_crc32c(struct nk_bytes bytes)
{
    return nk_crc32c_extend(0, bytes);
}
