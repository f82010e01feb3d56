#pragma once

/* Divides the time of one thread among the tenants. Work is queued as *steps*, each of which takes
 * a bounded time. The scheduler measures every step, and charges its tenant. The steps of one
 * tenant run in the order in which they were added. The event loop and each gRPC worker have their
 * own scheduler, which is not thread-safe. */

#include "common/accounts/accounts.h"
#include "common/base/fair_queue.h"
#include "common/env/clock.h"

/* A step whose length depends on a client counts its *work* in the bytes that it copies or
 * compares, and queues itself again after this amount, which takes a few milliseconds. */
#define GATEWAY_STEP_WORK ((int64_t)(4 * NK_MIB))

/* The fields are private. */
struct gateway_scheduler {
    struct nk_clock clock;
    struct fair_queue steps;
    size_t step_count;
};

/* The owner embeds a zeroed step in its state. The fields are private. */
struct gateway_step {
    /* NULL unless the step is queued. */
    struct gateway_scheduler *scheduler;
    struct nk_list link;
    nk_user_id tenant;
    void (*run)(struct gateway_step *step);
};

void gateway_scheduler_init(struct gateway_scheduler *scheduler, enum shared_queue id,
                            struct nk_clock clock);

/* The scheduler must be idle. */
void gateway_scheduler_deinit(struct gateway_scheduler *scheduler);

/* Queues a step unless it is queued already. `run` may free the step, and may add or cancel any
 * step. */
void gateway_scheduler_add(struct gateway_scheduler *scheduler, struct gateway_step *step,
                           nk_user_id tenant, void (*run)(struct gateway_step *step));

/* Removes a step from its scheduler. Does nothing if the step is not queued. */
void gateway_step_cancel(struct gateway_step *step);

static inline bool gateway_step_is_queued(const struct gateway_step *step)
{
    return step->scheduler != NULL;
}

/* Runs up to `count_max` steps, and returns their number. Only the first one may start at or after
 * `deadline_us`. */
size_t gateway_scheduler_run(struct gateway_scheduler *scheduler, size_t count_max,
                             uint64_t deadline_us);

static inline bool gateway_scheduler_is_idle(const struct gateway_scheduler *scheduler)
{
    return scheduler->step_count == 0;
}
