#include "services/gateway/request/scheduler.h"

#include "common/base/assert.h"

void gateway_scheduler_init(struct gateway_scheduler *scheduler, enum shared_queue id,
                            struct nk_clock clock)
{
    *scheduler = (struct gateway_scheduler){.clock = clock};
    fair_queue_init(&scheduler->steps, id);
}

void gateway_scheduler_deinit(struct gateway_scheduler *scheduler)
{
    NK_ASSERT(gateway_scheduler_is_idle(scheduler));
    fair_queue_deinit(&scheduler->steps);
}

void gateway_scheduler_add(struct gateway_scheduler *scheduler, struct gateway_step *step,
                           nk_user_id tenant, void (*run)(struct gateway_step *step))
{
    if (step->scheduler == NULL) {
        *step = (struct gateway_step){.scheduler = scheduler, .tenant = tenant, .run = run};
        nk_list_append(fair_queue_items(&scheduler->steps, nk_map_key_u64(&tenant)), &step->link);
        scheduler->step_count++;
    }
}

void gateway_step_cancel(struct gateway_step *step)
{
    if (step->scheduler != NULL) {
        nk_list_remove(&step->link);
        step->scheduler->step_count--;
        step->scheduler = NULL;
    }
}

size_t gateway_scheduler_run(struct gateway_scheduler *scheduler, size_t count_max,
                             uint64_t deadline_us)
{
    size_t count = 0;
    uint64_t now_us = scheduler->step_count > 0 ? nk_mono_us(&scheduler->clock) : 0;
    while (scheduler->step_count > 0 && count < count_max && (count == 0 || now_us < deadline_us)) {
        struct gateway_step *step =
            NK_CONTAINER_OF(fair_queue_first(&scheduler->steps), struct gateway_step, link);
        nk_user_id tenant = step->tenant;
        uint64_t started_us = now_us;
        gateway_step_cancel(step);
        step->run(step);
        now_us = nk_mono_us(&scheduler->clock);

        /* Every step has a cost, even if it is shorter than the resolution of the clock. */
        fair_queue_charge(&scheduler->steps, nk_map_key_u64(&tenant), now_us - started_us + 1);
        count++;
    }
    return count;
}
