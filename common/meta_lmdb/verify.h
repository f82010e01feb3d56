#pragma once

/* Verifies that data.mdb contains the last committed state before LMDB opens it. FORMAT.md lists
 * the rules. */

#include "common/base/bytes.h"
#include "common/base/err.h"

#define META_FORMAT_VERSION 3
#define META_FORMAT_KEY     "format"
#define META_FACTS_KEY      "facts"
#define META_CHECKSUM_KEY   "checksum"
#define META_CHECKSUM_BYTES ((size_t)16)

struct meta_verified {
    /* The format version, or 0 if no transaction has been committed. */
    uint32_t version;

    /* The sum of meta_fact_crc over all records. */
    uint32_t sum;
};

/* Verifies the contents of a file. A missing file is passed as empty. Returns NK_CORRUPT,
 * NK_FORMAT_TOO_NEW, or NK_UNSUPPORTED for an earlier format. */
enum nk_err meta_verify(struct nk_bytes file, struct meta_verified *out_verified);

uint32_t meta_fact_crc(struct nk_bytes key, struct nk_bytes value);
void meta_checksum_encode(uint64_t transaction, uint32_t sum, uint8_t out[META_CHECKSUM_BYTES]);
