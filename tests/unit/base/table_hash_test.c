#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "common/base/map.h"
#include "common/base/table_hash.h"
#include "common/base/units.h"

TestSuite(base_table_hash, .timeout = 20);

/* The key and the inputs are the bytes 0, 1, 2 and so on. The results are from "openssl mac". */
Test(base_table_hash, matches_openssl)
{
    static const struct nk_siphash_key key = {
        {UINT64_C(0x0706050403020100), UINT64_C(0x0F0E0D0C0B0A0908)}};
    static const struct {
        size_t size;
        uint64_t hash;
    } vectors[] = {
        {0, UINT64_C(0x726FDB47DD0E0E31)},  {1, UINT64_C(0x74F839C593DC67FD)},
        {7, UINT64_C(0xAB0200F58B01D137)},  {8, UINT64_C(0x93F5F5799A932462)},
        {15, UINT64_C(0xA129CA6149BE45E5)}, {63, UINT64_C(0x958A324CEB064572)},
    };
    uint8_t input[64];
    for (size_t i = 0; i < sizeof input; i++) {
        input[i] = (uint8_t)i;
    }
    for (size_t i = 0; i < NK_COUNT_OF(vectors); i++) {
        cr_expect_eq(nk_siphash(&key, nk_bytes_of(input, vectors[i].size)), vectors[i].hash,
                     "%zu bytes", vectors[i].size);
    }
}

/* Returns the length of the longest run of occupied slots after inserting 256 keys that collide
 * under `hash`. */
static size_t longest_run_of_keys_chosen_for(uint64_t (*hash)(struct nk_bytes key))
{
    struct nk_map map;
    nk_map_init(&map);
    for (uint64_t key = 0; map.count < 256; key++) {
        if (hash(nk_map_key_u64(&key)) % 2048 == 0) {
            (void)nk_map_put(&map, nk_map_key_u64(&key), &map);
        }
    }
    size_t longest = 0;
    for (size_t i = 0, run = 0; i < map.slot_count; i++) {
        run = map.slots[i] != 0 ? run + 1 : 0;
        longest = nk_max_size(longest, run);
    }
    nk_map_deinit(&map);
    return longest;
}

static uint64_t unseeded_xxh64(struct nk_bytes key)
{
    return nk_xxh64(key, 0);
}

static uint64_t unkeyed_siphash(struct nk_bytes key)
{
    return nk_siphash(&(struct nk_siphash_key){0}, key);
}

Test(base_table_hash, collisions_in_a_map_require_the_key)
{
    cr_expect_eq(longest_run_of_keys_chosen_for(nk_table_hash), 256);
    cr_expect_lt(longest_run_of_keys_chosen_for(unseeded_xxh64), 256);
    cr_expect_lt(longest_run_of_keys_chosen_for(unkeyed_siphash), 256);
}
