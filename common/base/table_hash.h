#pragma once

/* The hash function of in-memory hash tables. It has a secret key, so that a client cannot choose
 * inputs that collide. XXH64 is unsuitable, because some of its collisions hold for every seed.
 *
 * The result differs between processes. It may select a slot, but must never be stored, sent or
 * used to order entries. */

#include "common/base/bytes.h"

struct nk_siphash_key {
    uint64_t words[2];
};

/* Returns SipHash-2-4 of `bytes`. See Aumasson and Bernstein, "SipHash: a fast short-input PRF",
 * 2012. */
uint64_t nk_siphash(const struct nk_siphash_key *key, struct nk_bytes bytes);

/* Returns a key that is constant for the lifetime of the process. Each program provides its own
 * definition. The one in common/env_posix/hash_key_posix.c returns a random key, and the
 * simulator's returns a fixed key. May be called on any thread. */
const struct nk_siphash_key *nk_table_hash_key(void);

static inline uint64_t nk_table_hash(struct nk_bytes bytes)
{
    return nk_siphash(nk_table_hash_key(), bytes);
}
