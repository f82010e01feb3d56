#include "services/shardhost/engine/lsm/empty_ranges.h"

#include <criterion/criterion.h>
#include <stdio.h>

TestSuite(lsm_empty_ranges, .timeout = 30);

static struct lsm_empty_ranges ranges;

static void teardown(void)
{
    lsm_empty_ranges_clear(&ranges);
}

static struct nk_key_range range_of(const char *start, const char *end)
{
    return (struct nk_key_range){nk_bytes_of_string(start), nk_bytes_of_string(end)};
}

/* Returns the narrowed range as "start-end", or "" if nothing remains. */
static const char *narrow(const char *start, const char *end)
{
    static char text[64];
    struct nk_key_range range = range_of(start, end);
    if (!lsm_empty_ranges_narrow(&ranges, &range)) {
        return "";
    }
    (void)snprintf(text, sizeof text, "%.*s-%.*s", (int)range.start.size, range.start.data,
                   (int)range.end.size, range.end.data);
    return text;
}

Test(lsm_empty_ranges, narrows_only_the_ends_of_a_range, .fini = teardown)
{
    lsm_empty_ranges_add(&ranges, range_of("c", "f"));
    lsm_empty_ranges_add(&ranges, range_of("m", "p"));
    cr_expect_str_eq(narrow("c", "f"), "");
    cr_expect_str_eq(narrow("d", "e"), "");
    cr_expect_str_eq(narrow("d", "n"), "f-m");
    cr_expect_str_eq(narrow("a", "e"), "a-c");
    cr_expect_str_eq(narrow("f", "m"), "f-m");
    cr_expect_str_eq(narrow("a", "z"), "a-z");
}

Test(lsm_empty_ranges, joins_ranges_that_touch, .fini = teardown)
{
    lsm_empty_ranges_add(&ranges, range_of("c", "f"));
    lsm_empty_ranges_add(&ranges, range_of("m", "p"));
    lsm_empty_ranges_add(&ranges, range_of("f", "n"));
    cr_expect_str_eq(narrow("c", "z"), "p-z");
}

Test(lsm_empty_ranges, a_live_key_cuts_off_its_range, .fini = teardown)
{
    lsm_empty_ranges_add(&ranges, range_of("c", "f"));
    lsm_empty_ranges_add(&ranges, range_of("m", "p"));
    lsm_empty_ranges_remove_key(&ranges, nk_bytes_of_string("f"));
    cr_expect_str_eq(narrow("c", "f"), "");
    lsm_empty_ranges_remove_key(&ranges, nk_bytes_of_string("dd"));
    cr_expect_str_eq(narrow("c", "f"), "dd-f");
    lsm_empty_ranges_remove_key(&ranges, nk_bytes_of_string("c"));
    cr_expect_str_eq(narrow("c", "f"), "c-f");
    cr_expect_str_eq(narrow("m", "p"), "");
}

Test(lsm_empty_ranges, drops_a_range_whose_new_end_is_too_long, .fini = teardown)
{
    uint8_t key[2 * LSM_EMPTY_RANGES_BYTES_MAX];
    memset(key, 'd', sizeof key);
    lsm_empty_ranges_add(&ranges, range_of("c", "f"));
    lsm_empty_ranges_remove_key(&ranges, nk_bytes_of(key, sizeof key));
    cr_expect_str_eq(narrow("c", "f"), "c-f");
}

Test(lsm_empty_ranges, evicts_the_least_recently_used_range, .fini = teardown)
{
    for (unsigned i = 0; i < 100; i++) {
        char start[16];
        char end[16];
        (void)snprintf(start, sizeof start, "%02u/", i);
        (void)snprintf(end, sizeof end, "%02u0", i);
        lsm_empty_ranges_add(&ranges, range_of(start, end));
        cr_assert_leq(ranges.packed.size, LSM_EMPTY_RANGES_BYTES_MAX);
        cr_assert_str_eq(narrow("00/", "000"), "");
    }
    cr_expect_str_eq(narrow("01/", "010"), "01/-010");
    cr_expect_str_eq(narrow("80/", "800"), "");
    cr_expect_str_eq(narrow("99/", "990"), "");
}
