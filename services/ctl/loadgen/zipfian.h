#pragma once

/* Draws ranks from a Zipfian distribution with YCSB's exponent of 0.99, in constant time. See Gray
 * et al., "Quickly Generating Billion-Record Synthetic Databases", 1994, from which the fields take
 * their names. */

#include "common/base/prng.h"

struct zipfian {
    uint64_t count;
    double zeta;
    double eta;
};

/* `count` is the number of ranks and must be positive. */
void zipfian_init(struct zipfian *zipfian, uint64_t count);

/* Returns a rank in [0, count). Rank 0 is the most frequent. */
uint64_t zipfian_next(const struct zipfian *zipfian, struct nk_prng *prng);
