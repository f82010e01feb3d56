/* Simulates worker threads. A job runs atomically after a random delay, and its completion is
 * delivered after another delay, but not while the event loop is paused. Only the log lane
 * preserves order. */

#include "tests/sim/env/world.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

struct job {
    struct sim_event event;

    /* Links the job into process->jobs in submission order. */
    struct nk_list link;
    struct sim_process *process;
    enum nk_lane lane;
    struct nk_job *job;
    bool ran;
};

static bool is_first_log_job(const struct job *job)
{
    NK_LIST_FOR_EACH (const struct job, other, &job->process->jobs, link) {
        if (other->lane == NK_LANE_LOG) {
            return other == job;
        }
    }
    return false;
}

static void complete_job(struct job *job)
{
    struct nk_job *done = job->job;
    nk_list_remove(&job->link);
    nk_free(job);
    done->done(done);
}

static void step_job(struct sim_event *event)
{
    struct job *job = NK_CONTAINER_OF(event, struct job, event);
    struct sim_process *process = job->process;
    struct sim_world *world = process->world;
    if (job->lane == NK_LANE_LOG && !is_first_log_job(job)) {
        sim_schedule(world, world->now_us + 10, event);
        return;
    }
    if (!job->ran) {
        sim_trace(world, "job", process->name, job->lane);
        job->job->run(job->job);
        job->ran = true;
        sim_schedule(world,
                     world->now_us +
                         nk_prng_between(&world->prng, 1, world->profile.job_delay_us_max),
                     event);
        return;
    }
    if (sim_process_paused(process)) {
        sim_schedule(world, process->paused_until_us, event);
        return;
    }
    sim_process_begin_callback(process);
    complete_job(job);
    sim_process_end_callback(process, "a job completion");
    sim_process_request_tick(process);
}

static uint64_t draw_job_delay_us(const struct sim_process *process)
{
    struct sim_world *world = process->world;
    const struct sim_profile *profile = &world->profile;
    uint64_t delay_us = nk_prng_between(&world->prng, 5, profile->job_delay_us_max);
    if (nk_prng_chance(&world->prng, profile->slow_job_chance)) {
        delay_us += nk_prng_below(&world->prng, profile->slow_job_us_max);
    }
    if (world->now_us < process->node->disk_slow_until_us) {
        delay_us +=
            nk_prng_below(&world->prng, process->node->disk_slow_until_us - world->now_us + 1);
    }
    return delay_us;
}

static enum nk_err submit_job(void *ctx, enum nk_lane lane, struct nk_job *nk_job)
{
    struct sim_process *process = ctx;
    struct sim_world *world = process->world;
    if (process->terminating || nk_prng_chance(&world->prng, world->profile.job_rejection_chance)) {
        return NK_BUSY;
    }
    struct job *job = nk_alloc_zero(1, sizeof *job);
    job->event.name = "job";
    job->event.fire = step_job;
    job->process = process;
    job->lane = lane;
    job->job = nk_job;
    nk_list_append(&process->jobs, &job->link);
    uint64_t fixed_us = lane == NK_LANE_LOG ? process->node->log_sync_us : 0;
    uint64_t delay_us = fixed_us != 0 ? fixed_us : draw_job_delay_us(process);
    delay_us += lane == NK_LANE_BACKGROUND ? process->node->background_delay_us : 0;
    sim_schedule(world, world->now_us + delay_us, &job->event);
    return NK_OK;
}

static void request_tick(void *ctx)
{
    sim_process_request_tick(ctx);
}

static const struct nk_worker_ops worker_ops = {submit_job, request_tick};

void sim_worker_attach(struct sim_process *process)
{
    process->env.worker = (struct nk_worker){&worker_ops, process, 2, 2};
}

void sim_worker_drain(struct sim_process *process)
{
    while (!nk_list_empty(&process->jobs)) {
        struct job *job = NK_CONTAINER_OF(process->jobs.next, struct job, link);
        sim_cancel(process->world, &job->event);
        if (!job->ran) {
            job->job->run(job->job);
        }
        complete_job(job);
    }
}
