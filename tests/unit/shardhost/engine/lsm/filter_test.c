#include "services/shardhost/engine/lsm/filter.h"

#include <criterion/criterion.h>
#include <stdlib.h>

#include "common/base/units.h"

TestSuite(lsm_filter, .timeout = 20);

static uint64_t hash_of(uint64_t number)
{
    return lsm_filter_hash(nk_bytes_of(&number, sizeof number));
}

static struct lsm_filter_shape build_filter(size_t count, uint32_t bits, struct nk_buf *out)
{
    uint64_t *hashes = malloc((count + 1) * sizeof *hashes);
    cr_assert_not_null(hashes);
    for (size_t i = 0; i < count; i++) {
        hashes[i] = hash_of(i);
    }
    struct lsm_filter_shape shape = lsm_filter_build(hashes, count, bits, out);
    cr_assert_eq(out->size, (size_t)shape.partition_count * shape.partition_bytes);
    free(hashes);
    return shape;
}

static bool matches(const struct nk_buf *filter, struct lsm_filter_shape shape, uint64_t hash)
{
    size_t number = lsm_filter_select_partition(shape, &hash);
    return lsm_filter_may_contain(
        nk_bytes_of(filter->data + number * shape.partition_bytes, shape.partition_bytes), hash);
}

Test(lsm_filter, has_no_false_negatives)
{
    static const size_t counts[] = {1, 2, 50, 51, 52, 1000, 3276, 3277, 100000};
    for (size_t c = 0; c < NK_COUNT_OF(counts); c++) {
        for (uint32_t bits = 1; bits <= 30; bits += 9) {
            struct nk_buf filter = {0};
            size_t count = counts[c];
            struct lsm_filter_shape shape = build_filter(count, bits, &filter);
            for (size_t i = 0; i < count; i++) {
                cr_assert(matches(&filter, shape, hash_of(i)), "%zu keys, %u bits: key %zu", count,
                          bits, i);
            }
            nk_buf_deinit(&filter);
        }
    }
}

Test(lsm_filter, false_positive_rate_is_about_one_percent)
{
    struct nk_buf filter = {0};
    struct lsm_filter_shape shape = build_filter(100000, 10, &filter);
    cr_expect_leq(filter.size, 100000 * 10 / 8 + 65 * shape.partition_count);
    size_t passed = 0;
    for (uint64_t i = 0; i < 100000; i++) {
        passed += matches(&filter, shape, hash_of(1000000 + i));
    }
    cr_expect_leq(passed, 1500, "%zu passed", passed);
    cr_expect_geq(passed, 100, "only %zu false positives, which is implausible", passed);
    nk_buf_deinit(&filter);
}

Test(lsm_filter, empty_filter_matches_no_key)
{
    struct nk_buf filter = {0};
    cr_expect_not(matches(&filter, build_filter(0, 10, &filter), hash_of(1)));
    nk_buf_deinit(&filter);
}

Test(lsm_filter, partitions_are_small_and_their_line_count_determines_the_shape)
{
    for (uint32_t lines = 1; lines < 10000; lines++) {
        struct lsm_filter_shape shape = lsm_filter_shape_of(lines);
        struct lsm_filter_shape decoded = lsm_filter_shape_of(lsm_filter_line_count(shape));
        cr_assert_leq(shape.partition_bytes, 4097);
        cr_assert_geq(lsm_filter_line_count(shape), lines);
        cr_assert_eq(decoded.partition_count, shape.partition_count);
        cr_assert_eq(decoded.partition_bytes, shape.partition_bytes);
    }
}

Test(lsm_filter, finds_the_longest_prefix_of_a_range)
{
    static const char *const cases[][3] = {
        {"a/", "a0", "a/"},
        {"a:b:", "a:b;", "a:b:"},
        {"a/b/7", "a/b/8", "a/b/"},
        {"a/b/last", "a/b0", "a/b/"},
        {"a/b/", "a/b00", "a/"},
        {"a/b/", "a/b1", "a/"},
        {"a/b", "a/b/c", "a/"},
        {"a", "b", ""},
        {"a/", "", ""},
        {"", "a/b", ""},
        {"1/2/3/4/5/6/7/8/9/", "1/2/3/4/5/6/7/8/90", "1/2/3/4/5/6/7/8/"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_key_range range = {nk_bytes_of_string(cases[i][0]),
                                     nk_bytes_of_string(cases[i][1])};
        cr_expect(
            nk_bytes_equal(lsm_filter_prefix_of_range(range), nk_bytes_of_string(cases[i][2])),
            "%s to %s", cases[i][0], cases[i][1]);
    }
}

Test(lsm_filter, malformed_filter_matches_all_keys)
{
    static const uint8_t bytes[130];
    cr_expect(lsm_filter_may_contain(nk_bytes_of(bytes, 0), 1));
    cr_expect(lsm_filter_may_contain(nk_bytes_of(bytes, 64), 1));
    cr_expect(lsm_filter_may_contain(nk_bytes_of(bytes, 66), 1));
    cr_expect(lsm_filter_may_contain(nk_bytes_of(bytes, 129), 1), "no probes");
    static uint8_t many[129];
    many[128] = LSM_FILTER_PROBES_MAX;
    cr_expect(!lsm_filter_may_contain(nk_bytes_of(many, 129), 1));
    many[128]++;
    cr_expect(lsm_filter_may_contain(nk_bytes_of(many, 129), 1), "too many probes");
}
