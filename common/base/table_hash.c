#include "common/base/table_hash.h"

#include <sodium.h>

#include "common/base/codec.h"

static_assert(sizeof(struct nk_siphash_key) == crypto_shorthash_siphash24_KEYBYTES);

/* libsodium has only one implementation of SipHash, so it does not need sodium_init. */
uint64_t nk_siphash(const struct nk_siphash_key *key, struct nk_bytes bytes)
{
    uint8_t hash[crypto_shorthash_siphash24_BYTES];
    (void)crypto_shorthash_siphash24(hash, bytes.data, bytes.size, (const uint8_t *)key);
    return nk_get_u64(hash);
}
