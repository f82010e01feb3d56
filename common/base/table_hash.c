#include "common/base/table_hash.h"

#include "common/base/codec.h"

static inline uint64_t rotate_left(uint64_t word, unsigned bits)
{
    return word << bits | word >> (64 - bits);
}

static inline void sip_round(uint64_t v[4])
{
    v[0] += v[1];
    v[2] += v[3];
    v[1] = rotate_left(v[1], 13) ^ v[0];
    v[3] = rotate_left(v[3], 16) ^ v[2];
    v[0] = rotate_left(v[0], 32);
    v[2] += v[1];
    v[0] += v[3];
    v[1] = rotate_left(v[1], 17) ^ v[2];
    v[3] = rotate_left(v[3], 21) ^ v[0];
    v[2] = rotate_left(v[2], 32);
}

static inline void sip_compress(uint64_t v[4], uint64_t word)
{
    v[3] ^= word;
    sip_round(v);
    v[0] ^= word;
}

uint64_t nk_siphash13(const struct nk_siphash_key *key, struct nk_bytes bytes)
{
    uint64_t v[4] = {
        key->words[0] ^ UINT64_C(0x736F6D6570736575),
        key->words[1] ^ UINT64_C(0x646F72616E646F6D),
        key->words[0] ^ UINT64_C(0x6C7967656E657261),
        key->words[1] ^ UINT64_C(0x7465646279746573),
    };
    size_t at = 0;
    for (; bytes.size - at >= 8; at += 8) {
        sip_compress(v, nk_get_u64(bytes.data + at));
    }

    /* The last word holds the remaining bytes and the low byte of the length. */
    uint64_t last = (uint64_t)bytes.size << 56;
    for (unsigned shift = 0; at < bytes.size; at++, shift += 8) {
        last |= (uint64_t)bytes.data[at] << shift;
    }
    sip_compress(v, last);
    v[2] ^= 0xFF;
    sip_round(v);
    sip_round(v);
    sip_round(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}
