#pragma once

/* Decides whether data.mdb holds the last committed state, before LMDB opens it (FORMAT.md). */

#include "common/base/bytes.h"
#include "common/base/err.h"

#define META_FORMAT_VERSION 2
#define META_FORMAT_KEY     "format"
#define META_FACTS_KEY      "facts"
#define META_CHECKSUM_KEY   "checksum"
#define META_CHECKSUM_BYTES ((size_t)16)

struct meta_verified {
    uint32_t version; /* 0: nothing was committed yet */
    uint32_t sum;     /* of meta_fact_crc of all facts */
};

/* `file` is empty if there is none.  NK_CORRUPT, NK_FORMAT_TOO_NEW. */
NK_MUST_CHECK enum nk_err meta_verify(struct nk_bytes file, struct meta_verified *out_verified);

uint32_t meta_fact_crc(struct nk_bytes key, struct nk_bytes value);
void meta_checksum_encode(uint64_t transaction, uint32_t sum, uint8_t out[META_CHECKSUM_BYTES]);
