#include "common/base/key_range.h"

#include <criterion/criterion.h>

/* All strings of up to two bytes over an alphabet that includes both extreme byte values. */
enum { ALPHABET = 4, STRINGS = 1 + ALPHABET + ALPHABET * ALPHABET };

static struct nk_bytes string_at(size_t number)
{
    static const uint8_t alphabet[ALPHABET] = {0x00, 0x01, 0xFE, 0xFF};
    static uint8_t strings[STRINGS][2];
    if (number == 0) {
        return nk_bytes_of(NULL, 0);
    }
    strings[number][0] = alphabet[(number - 1) % ALPHABET];
    strings[number][1] = alphabet[(number - 1) / ALPHABET % ALPHABET];
    return nk_bytes_of(strings[number], number <= ALPHABET ? 1 : 2);
}

Test(key_range, ranges_of_keys_and_prefixes_contain_exactly_the_matching_keys)
{
    for (size_t i = 0; i < STRINGS; i++) {
        struct nk_key_bound bounds[2];
        struct nk_key_range single = nk_key_range_of_key(string_at(i), &bounds[0]);
        struct nk_key_range prefix = nk_key_range_of_prefix(string_at(i), &bounds[1]);
        for (size_t k = 0; k < STRINGS; k++) {
            struct nk_bytes key = string_at(k);
            cr_assert_eq(nk_key_range_contains(single, key), i == k);
            cr_assert_eq(nk_key_range_contains(prefix, key),
                         nk_bytes_starts_with(key, string_at(i)));
        }
    }
}

Test(key_range, an_intersection_contains_the_keys_of_both_ranges)
{
    for (size_t i = 0; i < STRINGS * STRINGS; i++) {
        struct nk_key_range a = {string_at(i % STRINGS), string_at(i / STRINGS)};
        for (size_t j = 0; j < STRINGS * STRINGS; j++) {
            struct nk_key_range b = {string_at(j % STRINGS), string_at(j / STRINGS)};
            struct nk_key_range both = nk_key_range_intersect(a, b);
            bool has_keys = false;
            bool matches = true;
            for (size_t k = 0; k < STRINGS; k++) {
                struct nk_bytes key = string_at(k);
                bool expected = nk_key_range_contains(a, key) && nk_key_range_contains(b, key);
                matches &= nk_key_range_contains(both, key) == expected;
                has_keys |= expected;
            }
            if (!matches || nk_key_range_is_empty(both) == has_keys) {
                cr_assert_fail("ranges %zu and %zu", i, j);
            }
        }
    }
}
