/* Tests how the scheduler divides the time of a thread. */

#include <criterion/criterion.h>

#include "services/gateway/request/scheduler.h"

/* A step that takes `cost_us`, and then queues itself again. */
struct endless_work {
    struct gateway_step step;
    nk_user_id tenant;
    uint64_t cost_us;
};

static struct gateway_scheduler scheduler;
static struct endless_work works[101];
static uint64_t now_us;
static uint64_t used_us[2];

static uint64_t read_clock(void *)
{
    return now_us;
}

static void run_work(struct gateway_step *step)
{
    struct endless_work *work = NK_CONTAINER_OF(step, struct endless_work, step);
    now_us += work->cost_us;
    used_us[work->tenant] += work->cost_us;
    gateway_scheduler_add(&scheduler, step, work->tenant, run_work);
}

/* Tenant 0 has many long steps, and tenant 1 has one short step. */
static void add_works(void)
{
    static const struct nk_clock_ops clock = {.mono_us = read_clock};
    gateway_scheduler_init(&scheduler, SHARED_QUEUE_GATEWAY_LOOP, (struct nk_clock){&clock, NULL});
    for (size_t i = 0; i < NK_COUNT_OF(works); i++) {
        bool is_last = i + 1 == NK_COUNT_OF(works);
        works[i] = (struct endless_work){.tenant = is_last, .cost_us = is_last ? 100 : 3000};
        gateway_scheduler_add(&scheduler, &works[i].step, works[i].tenant, run_work);
    }
}

static void cancel_works(void)
{
    for (size_t i = 0; i < NK_COUNT_OF(works); i++) {
        gateway_step_cancel(&works[i].step);
    }
    cr_expect_eq(gateway_scheduler_run(&scheduler, SIZE_MAX, UINT64_MAX), 0);
    gateway_scheduler_deinit(&scheduler);
}

TestSuite(gateway_scheduler, .init = add_works, .fini = cancel_works);

Test(gateway_scheduler, tenants_receive_equal_time_whatever_the_number_and_length_of_their_steps)
{
    (void)gateway_scheduler_run(&scheduler, SIZE_MAX, NK_US_PER_SEC);
    cr_expect_geq(used_us[0], NK_US_PER_SEC * 49 / 100);
    cr_expect_geq(used_us[1], NK_US_PER_SEC * 49 / 100);
}

Test(gateway_scheduler, stops_at_either_limit_but_always_makes_progress)
{
    cr_expect_eq(gateway_scheduler_run(&scheduler, SIZE_MAX, 0), 1);
    cr_expect_eq(gateway_scheduler_run(&scheduler, 5, UINT64_MAX), 5);
    cr_expect_eq(gateway_scheduler_run(&scheduler, SIZE_MAX, now_us + 250), 3);
}
