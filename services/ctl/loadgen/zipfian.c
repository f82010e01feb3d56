#include "zipfian.h"

#include <math.h>

#include "common/base/units.h"

#define THETA       0.99
#define ZETA_OF_TWO (1 + pow(0.5, THETA))
#define EXACT_TERMS ((uint64_t)1000)

/* Returns the sum of i^-THETA for i from 1 to `count`. An integral approximates the terms after
 * EXACT_TERMS, because `count` can be in the billions. */
static double compute_zeta(uint64_t count)
{
    uint64_t exact = nk_min_u64(count, EXACT_TERMS);
    double sum = 0;
    for (uint64_t i = 1; i <= exact; i++) {
        sum += pow((double)i, -THETA);
    }
    return sum + (pow((double)count + 0.5, 1 - THETA) - pow((double)exact + 0.5, 1 - THETA)) /
                     (1 - THETA);
}

void zipfian_init(struct zipfian *zipfian, uint64_t count)
{
    *zipfian = (struct zipfian){.count = count, .zeta = compute_zeta(count)};
    if (count > 2) {
        zipfian->eta = (1 - pow(2 / (double)count, 1 - THETA)) / (1 - ZETA_OF_TWO / zipfian->zeta);
    }
}

uint64_t zipfian_next(const struct zipfian *zipfian, struct nk_prng *prng)
{
    double uniform = (double)(nk_prng_next(prng) >> 11) * 0x1p-53;
    if (uniform * zipfian->zeta < ZETA_OF_TWO) {
        return uniform * zipfian->zeta < 1 ? 0 : 1;
    }
    double fraction = pow(zipfian->eta * (uniform - 1) + 1, 1 / (1 - THETA));
    return nk_min_u64((uint64_t)((double)zipfian->count * fraction), zipfian->count - 1);
}
