#pragma once

/* Generates the benchmark's keys and values, which are identical for every engine given the same
 * seed.
 *
 * A key is 2 * id in 16 hexadecimal digits, so keys sort by ID. Odd numbers provide missing keys
 * that fall between existing ones.
 *
 * A value has 256 bytes and compresses to about half. Its first 16 bytes hold a hash of the ID and
 * the offset in a shared pool from which the rest was copied, so a reader can verify it. The pool
 * consists of random 64-byte blocks, each repeated once. */

#include "common/base/bytes.h"
#include "common/base/prng.h"

#define DATA_KEY_BYTES   16
#define DATA_VALUE_BYTES 256
#define DATA_PAIR_BYTES  (DATA_KEY_BYTES + DATA_VALUE_BYTES)

void data_init(uint64_t key_count, uint64_t seed);
void data_deinit(void);

void data_key(uint64_t id, uint8_t out_key[DATA_KEY_BYTES]);

/* Generates a key that is never written and that sorts directly after the key of `id`. */
void data_missing_key(uint64_t id, uint8_t out_key[DATA_KEY_BYTES]);

void data_value(uint64_t id, struct nk_prng *prng, uint8_t out_value[DATA_VALUE_BYTES]);

/* Returns whether `value` belongs to `id`. If `whole` is set, also verifies every byte of it. */
bool data_value_is(uint64_t id, struct nk_bytes value, bool whole);

/* Returns the ID at `position` in a pseudorandom permutation of all IDs. */
uint64_t data_shuffled(uint64_t position);
