#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/service/shard_list.h"

/* Parses `text` and formats the result. `expected` is NULL if the list must be rejected. */
static void expect_normalized(const char *text, const char *expected)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    uint32_t *shards = NULL;
    size_t count = 0;
    cr_assert_eq(nk_shard_list_parse(text, &arena, &shards, &count), expected != NULL, "%s", text);
    struct nk_buf out = {0};
    nk_shard_list_format(&out, shards, count);
    cr_assert_str_eq((const char *)out.data, expected != NULL ? expected : "");
    cr_assert_eq(out.size, strlen((const char *)out.data));
    nk_buf_deinit(&out);
    nk_arena_deinit(&arena);
}

Test(shard_list, lists_are_sorted_and_merged)
{
    expect_normalized("0", "0");
    expect_normalized("3,17,40-45", "3,17,40-45");
    expect_normalized("9-9,4-6,2,5-7,1,2", "1-2,4-7,9");
    expect_normalized("0-65535", "0-65535");
}

Test(shard_list, summary_has_at_most_ten_items)
{
    static const uint32_t shards[] = {0, 1, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 23, 25};
    struct nk_buf out = {0};
    nk_shard_list_summarize(&out, shards, 12);
    cr_expect_str_eq((const char *)out.data, "0-2,4,6,8,10,12,14,16,18,20");
    nk_buf_clear(&out);
    nk_shard_list_summarize(&out, shards, NK_COUNT_OF(shards));
    cr_expect_str_eq((const char *)out.data, "0-2,4,6,8,10,12,14,16,18,20 and 3 more");
    nk_buf_deinit(&out);
    expect_normalized("0,2,4,6,8,10,12,14,16,18,20", "0,2,4,6,8,10,12,14,16,18,20");
}

Test(shard_list, malformed_lists_are_rejected)
{
    static const char *const lists[] = {"",   ",",   "1,",    ",1",      "1,,2",
                                        "-1", "1-",  "2-1",   "1-2-3",   "1 2",
                                        "+1", "0x1", "65536", "0-65536", "18446744073709551617"};
    for (size_t i = 0; i < NK_COUNT_OF(lists); i++) {
        expect_normalized(lists[i], NULL);
    }
}
