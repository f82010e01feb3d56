#include "services/shardhost/store/condition.h"

#include <criterion/criterion.h>

#include "common/base/units.h"

TestSuite(shardhost_condition, .timeout = 5);

#define SLOW_US (90 * NK_US_PER_MS)

/* Returns whether the condition is active after `count` calls that take `took_ms` each and occur
 * every `every_ms`. */
static bool activates_condition(uint64_t took_ms, uint64_t every_ms, size_t count)
{
    struct condition condition = {0};
    uint64_t now_us = 100 * NK_US_PER_SEC;
    for (size_t i = 0; i < count; i++) {
        now_us += every_ms * NK_US_PER_MS;
        condition_observe_delay(&condition, now_us, took_ms * NK_US_PER_MS, SLOW_US);
    }
    return condition_is_active(&condition);
}

Test(shardhost_condition, activates_when_slow_calls_take_most_of_the_time)
{
    static const struct {
        uint64_t took_ms;
        uint64_t every_ms;
        size_t count;
        bool condition;
    } cases[] = {
        {1000, 1000, 1, true},
        {900, 900, 1, false},
        {500, 500, 4, true},
        /* Calls that are faster than the threshold never activate the condition, even if the disk
         * is always busy. */
        {100, 100, 25, true},
        {80, 80, 1000, false},
        {300, 1000, 100, false},
        {900, 2000, 100, false},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        cr_expect_eq(activates_condition(cases[i].took_ms, cases[i].every_ms, cases[i].count),
                     cases[i].condition, "case %zu", i);
    }
}

Test(shardhost_condition, clears_on_a_fast_call_after_30_seconds)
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
    cr_expect(condition_is_active(&condition), "only a fast call may clear the condition");
    condition_observe_delay(&condition, now_us, 1, SLOW_US);
    cr_expect_not(condition_is_active(&condition));
}
