#pragma once

/* A deterministic pseudorandom number generator: xoshiro256++, seeded with splitmix64. See Blackman
 * and Vigna, "Scrambled Linear Pseudorandom Number Generators", 2021. It is not cryptographically
 * secure. */

#include <stdint.h>

struct nk_prng {
    uint64_t state[4];
};

void nk_prng_init(struct nk_prng *prng, uint64_t seed);
uint64_t nk_prng_next(struct nk_prng *prng);

/* Returns a number in [0, limit). `limit` must be positive. */
uint64_t nk_prng_below(struct nk_prng *prng, uint64_t limit);

/* Returns a number in [first, last]. */
uint64_t nk_prng_between(struct nk_prng *prng, uint64_t first, uint64_t last);
bool nk_prng_chance(struct nk_prng *prng, uint32_t per_million);
