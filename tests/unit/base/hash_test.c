/* Clients compute a key's shard themselves, so the mapping must never change. */

#include <signal.h>

#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "common/base/units.h"

TestSuite(base_hash, .timeout = 10);

struct placement {
    const char *key;
    uint64_t hash;
    uint32_t shard_of_1024;
    uint32_t shard_of_256;
};

static const struct placement placements[] = {
    {"hello", UINT64_C(2794345569481354659), 309, 118},
    {"world", UINT64_C(16679358290033791471), 752, 4},
    {"user:123", UINT64_C(12838382303697200627), 928, 59},
    {"user:456", UINT64_C(15127664767043746295), 768, 91},
    {"order:789", UINT64_C(16039549273304380186), 564, 7},
    {"session:abc", UINT64_C(6709427766188742023), 48, 48},
    {"metrics:cpu", UINT64_C(11466248021713662033), 336, 82},
    {"", UINT64_C(17241709254077376921), 332, 40},
    {"a", UINT64_C(15154266338359012955), 894, 17},
    {"Hello \xE4\xB8\x96\xE7\x95\x8C", UINT64_C(15196255900769524241), 228, 228},
};

Test(base_hash, matches_protocol_test_vectors)
{
    for (size_t i = 0; i < NK_COUNT_OF(placements); i++) {
        struct nk_bytes key = nk_bytes_of_string(placements[i].key);
        cr_expect_eq(nk_xxh64(key, 0), placements[i].hash, "case %zu", i);
        cr_expect_eq(nk_shard_of_key(key, 1024), placements[i].shard_of_1024, "case %zu", i);
        cr_expect_eq(nk_shard_of_key(key, 256), placements[i].shard_of_256, "case %zu", i);
    }
}

Test(base_hash, accepts_null_empty_key)
{
    cr_expect_eq(nk_xxh64(nk_bytes_of(NULL, 0), 0), UINT64_C(17241709254077376921));
}

Test(base_hash, seed_changes_hash)
{
    struct nk_bytes key = nk_bytes_of_string("hello");
    cr_expect_neq(nk_xxh64(key, 0), nk_xxh64(key, 1));
}

Test(base_hash, adding_a_bucket_moves_keys_only_to_it)
{
    for (uint64_t i = 0; i < 20000; i++) {
        uint64_t key = i * UINT64_C(0x9E3779B97F4A7C15);
        uint32_t before = nk_jump_hash(key, 1);
        cr_assert_eq(before, 0);
        for (uint32_t count = 2; count <= 40; count++) {
            uint32_t after = nk_jump_hash(key, count);
            cr_assert(after == before || after == count - 1, "key %zu of %u", (size_t)i, count);
            before = after;
        }
    }
}

Test(base_hash, bucket_is_in_range_for_large_counts)
{
    static const uint32_t counts[] = {1, 2, 65536, UINT32_MAX - 1, UINT32_MAX};
    for (size_t i = 0; i < NK_COUNT_OF(counts); i++) {
        for (uint64_t key = 0; key < 1000; key++) {
            cr_assert_lt(nk_jump_hash(key * UINT64_C(0x9E3779B97F4A7C15), counts[i]), counts[i]);
        }
    }
}

Test(base_hash, aborts_on_zero_buckets, .signal = SIGABRT)
{
    (void)nk_jump_hash(1, 0);
}

Test(base_hash, routing_key_is_the_first_tag)
{
    static const char *const cases[][2] = {
        {"cart/{42}/items", "42"}, {"{a}", "a"}, {"{a}{b}", "a"}, {"x{{a}}", "{a"}, {"}{a}", "a"},
        {"plain", "plain"},        {"{", "{"},   {"a{b", "a{b"},  {"a}b{", "a}b{"}, {"{}", "{}"},
        {"{}{a}", "{}{a}"},        {"", ""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_bytes key = nk_bytes_of_string(cases[i][0]);
        cr_expect(nk_bytes_equal(nk_routing_key(key), nk_bytes_of_string(cases[i][1])), "%s",
                  cases[i][0]);
    }
}

Test(base_hash, range_within_a_tagged_prefix_has_one_routing_key)
{
    /* The columns are the start, the end, and the routing key or NULL. */
    static const char *const cases[][3] = {
        {"c/{42}", "c/{42~", "42"},  {"c/{42}/a", "c/{42}/b", "42"}, {"c/{42}/a", "c/{42~", "42"},
        {"c/{42}", "c/{42~a", NULL}, {"c/{42}", "c/{43}", NULL},     {"c/{42}", "", NULL},
        {"c/{42", "c/{43", NULL},    {"c/{}", "c/{~", NULL},         {"", "a", NULL},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_key_range range = {nk_bytes_of_string(cases[i][0]),
                                     nk_bytes_of_string(cases[i][1])};
        struct nk_bytes found;
        cr_assert_eq(nk_routing_key_of_range(range, &found), cases[i][2] != NULL, "case %zu", i);
        cr_expect(cases[i][2] == NULL || nk_bytes_equal(found, nk_bytes_of_string(cases[i][2])));
    }
}

Test(base_hash, range_of_one_key_has_its_routing_key)
{
    struct nk_bytes key = nk_bytes_of_string("c/{42}/a");
    struct nk_key_bound storage;
    struct nk_key_range range = nk_key_range_of_key(key, &storage);
    struct nk_bytes found;
    cr_assert(nk_routing_key_of_range(range, &found));
    cr_expect(nk_bytes_equal(found, nk_bytes_of_string("42")));
}
