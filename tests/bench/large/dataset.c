#include "tests/bench/large/dataset.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/prng.h"
#include "common/base/units.h"

struct nk_bytes dataset_key(uint64_t number, char out[DATASET_KEY_BYTES + 1])
{
    uint8_t group[8];
    nk_put_u64(group, number / DATASET_GROUP_KEYS);
    (void)snprintf(out, DATASET_KEY_BYTES + 1, "k/%016" PRIx64 "/%u/%u",
                   nk_xxh64(nk_bytes_of(group, sizeof group), 0), (unsigned)(number / 10 % 10),
                   (unsigned)(number % 10));
    return nk_bytes_of(out, DATASET_KEY_BYTES);
}

struct nk_bytes dataset_value(const struct dataset *dataset, uint64_t number,
                              uint8_t out[DATASET_VALUE_BYTES])
{
    bool overwritten =
        number % DATASET_STRIDE == 1 && number / DATASET_STRIDE < dataset->overwritten;
    struct nk_prng prng;
    nk_prng_init(&prng, 2 * number + overwritten);
    nk_put_u64(out, number);
    for (size_t at = 8; at < DATASET_VALUE_BYTES; at += 4) {
        nk_put_u32(out + at, (uint32_t)nk_prng_next(&prng));
    }
    return nk_bytes_of(out, DATASET_VALUE_BYTES);
}

bool dataset_is_deleted(const struct dataset *dataset, uint64_t number)
{
    return number % DATASET_STRIDE == 0 && number / DATASET_STRIDE < dataset->deleted;
}

bool dataset_identify(const struct dataset *dataset, struct nk_bytes key, struct nk_bytes value,
                      uint64_t *out_number)
{
    char expected_key[DATASET_KEY_BYTES + 1];
    uint8_t expected_value[DATASET_VALUE_BYTES];
    uint64_t number = value.size == DATASET_VALUE_BYTES ? nk_get_u64(value.data) : 0;
    *out_number = number;
    return !dataset_is_deleted(dataset, number) &&
           nk_bytes_equal(key, dataset_key(number, expected_key)) &&
           nk_bytes_equal(value, dataset_value(dataset, number, expected_value));
}

uint64_t dataset_count_range(const struct dataset *dataset, uint64_t first, uint64_t end)
{
    uint64_t count = 0;
    for (uint64_t number = first; number < end; number++) {
        count += !dataset_is_deleted(dataset, number);
    }
    return count;
}

uint64_t dataset_count_prefix(const struct dataset *dataset, struct nk_bytes prefix)
{
    uint64_t count = 0;
    for (uint64_t first = 0; first < dataset->loaded; first += DATASET_GROUP_KEYS) {
        char key[DATASET_KEY_BYTES + 1];
        if (memcmp(dataset_key(first, key).data, prefix.data, prefix.size) == 0) {
            uint64_t end = nk_min_u64(first + DATASET_GROUP_KEYS, dataset->loaded);
            count += dataset_count_range(dataset, first, end);
        }
    }
    return count;
}
