#pragma once

/* The records of the large-data benchmark. A few counters determine the contents of the store, so
 * any result can be verified without a copy of the data.
 *
 * Record 1234 has the key "k/HASH/3/4", where HASH is a hash of the group number 12 in 16
 * hexadecimal digits. The groups are therefore written in random key order, and each has one prefix
 * of 100 keys and ten prefixes of 10 keys. A value is incompressible, and starts with the number of
 * its record. */

#include "common/base/bytes.h"

#define DATASET_KEY_BYTES        ((size_t)22)
#define DATASET_VALUE_BYTES      ((size_t)228)
#define DATASET_GROUP_KEYS       100

/* The lengths of the prefixes that select 100 and 10 keys. */
#define DATASET_PREFIX_100_BYTES ((size_t)19)
#define DATASET_PREFIX_10_BYTES  ((size_t)21)

/* Delete i removes record i * DATASET_STRIDE, and overwrite i replaces the record after it. */
#define DATASET_STRIDE           10

/* The numbers of acknowledged writes. Records from `loaded` on may exist or not. */
struct dataset {
    uint32_t loaded;
    uint32_t deleted;
    uint32_t overwritten;
};

/* Writes the key of a record to `out`, and returns it. */
struct nk_bytes dataset_key(uint64_t number, char out[DATASET_KEY_BYTES + 1]);

/* Writes the current value of a record to `out`, and returns it. */
struct nk_bytes dataset_value(const struct dataset *dataset, uint64_t number,
                              uint8_t out[DATASET_VALUE_BYTES]);

bool dataset_is_deleted(const struct dataset *dataset, uint64_t number);

/* Returns whether the key and the value form a current record, and sets *out_number to its
 * number. */
bool dataset_identify(const struct dataset *dataset, struct nk_bytes key, struct nk_bytes value,
                      uint64_t *out_number);

/* Returns the number of live records in [first, end). */
uint64_t dataset_count_range(const struct dataset *dataset, uint64_t first, uint64_t end);

/* Returns the number of live, acknowledged records whose keys start with `prefix`, which must not
 * be longer than the prefix of a group. */
uint64_t dataset_count_prefix(const struct dataset *dataset, struct nk_bytes prefix);
