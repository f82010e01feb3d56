#include "services/shardhost/store/condition.h"

#include <criterion/criterion.h>

#include "common/base/units.h"

TestSuite(shardhost_trouble, .timeout = 5);

#define SLOW_US (90 * NK_US_PER_MS)

/* Calls that take `took_ms` each, one every `every_ms`; true: they are trouble. */
static bool is_trouble(uint64_t took_ms, uint64_t every_ms, size_t count)
{
    struct condition condition = {0};
    uint64_t now_us = 100 * NK_US_PER_SEC;
    for (size_t i = 0; i < count; i++) {
        now_us += every_ms * NK_US_PER_MS;
        condition_observe_delay(&condition, now_us, took_ms * NK_US_PER_MS, SLOW_US);
    }
    return condition_is_active(&condition);
}

Test(shardhost_trouble, slow_calls_are_trouble_if_they_take_most_of_the_time)
{
    static const struct {
        uint64_t took_ms;
        uint64_t every_ms;
        size_t count;
        bool condition;
    } cases[] = {
        {1000, 1000, 1, true},   {900, 900, 1, false},    {500, 500, 4, true},
        {100, 100, 25, true},    {80, 80, 1000, false}, /* the disk is like that */
        {300, 1000, 100, false}, {900, 2000, 100, false},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        cr_expect_eq(is_trouble(cases[i].took_ms, cases[i].every_ms, cases[i].count),
                     cases[i].condition, "case %zu", i);
    }
}

Test(shardhost_trouble, it_ends_with_a_quick_call_half_a_minute_after_the_last_slow_one)
{
    struct condition condition = {0};
    uint64_t now_us = 100 * NK_US_PER_SEC;
    condition_observe_delay(&condition, now_us, 2 * NK_US_PER_SEC, SLOW_US);
    for (size_t i = 0; i < 29; i++) {
        now_us += NK_US_PER_SEC;
        condition_observe_delay(&condition, now_us, 1, SLOW_US);
        cr_expect(condition_is_active(&condition), "second %zu", i + 1);
    }
    now_us += 100 * NK_US_PER_SEC;
    cr_expect(condition_is_active(&condition), "no call has shown that it is over");
    condition_observe_delay(&condition, now_us, 1, SLOW_US);
    cr_expect_not(condition_is_active(&condition));
}
