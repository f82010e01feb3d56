/* Tests when the event loop changes the scheduling policy. Each test runs in its own process. */

#include <criterion/criterion.h>
#include <sched.h>

#include "common/base/units.h"
#include "common/env_zmq/scheduling.h"

TestSuite(env_zmq_scheduling, .timeout = 20);

static struct scheduling scheduling;
static uint64_t now_us;

static void start_with_policy(int policy)
{
    cr_assert_eq(sched_setscheduler(0, policy, &(struct sched_param){0}), 0);
    scheduling_init(&scheduling);
}

/* Simulates three seconds of iterations, and returns the resulting policy. */
static int policy_after(size_t iterations_per_second, size_t event_count)
{
    for (size_t i = 0; i < 3 * iterations_per_second; i++) {
        now_us += NK_US_PER_SEC / iterations_per_second;
        scheduling_update(&scheduling, event_count, now_us);
    }
    return sched_getscheduler(0);
}

Test(env_zmq_scheduling, only_sustained_concurrent_load_enables_batching)
{
    start_with_policy(SCHED_OTHER);
    cr_expect_eq(policy_after(5000, 1), SCHED_OTHER);
    cr_expect_eq(policy_after(50, 2), SCHED_OTHER);
    cr_expect_eq(policy_after(500, 2), SCHED_BATCH);
    cr_expect_eq(policy_after(2, 0), SCHED_OTHER);
}

Test(env_zmq_scheduling, the_policy_of_the_operator_is_kept)
{
    start_with_policy(SCHED_BATCH);
    cr_expect_eq(policy_after(500, 2), SCHED_BATCH);
    cr_expect_eq(policy_after(2, 0), SCHED_BATCH);
}
