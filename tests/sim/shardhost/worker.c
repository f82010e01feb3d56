/* Simulates worker threads. A job runs atomically after a random delay, and its completion is
 * delivered after another delay, but not while the event loop is paused. Only the log lane
 * preserves order. */

#include "common/base/alloc.h"
#include "tests/sim/shardhost/hosts.h"

struct job {
    struct hosts_event event;

    /* Links the job into process->jobs in submission order. */
    struct nk_list link;
    struct hosts_process *process;
    enum nk_lane lane;
    struct nk_job *job;
    bool ran;
};

static bool is_first_log_job(const struct job *job)
{
    for (struct nk_list *link = job->process->jobs.next; link != &job->process->jobs;
         link = link->next) {
        const struct job *other = NK_CONTAINER_OF(link, struct job, link);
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

static void step_job(struct hosts_event *event)
{
    struct job *job = NK_CONTAINER_OF(event, struct job, event);
    struct hosts_process *process = job->process;
    struct hosts *hosts = process->hosts;
    if (job->lane == NK_LANE_LOG && !is_first_log_job(job)) {
        hosts_at(hosts, hosts->now_us + 10, event);
        return;
    }
    if (!job->ran) {
        job->job->run(job->job);
        job->ran = true;
        hosts_at(hosts, hosts->now_us + nk_prng_between(&hosts->prng, 1, hosts->profile.job_us_max),
                 event);
        return;
    }
    if (hosts->now_us < process->paused_until_us) {
        hosts_at(hosts, process->paused_until_us, event);
        return;
    }
    hosts_loop_begins(process);
    complete_job(job);
    hosts_loop_ends(process, "a job completion");
    hosts_request_tick(process);
}

static uint64_t draw_job_delay_us(const struct hosts_process *process)
{
    struct hosts *hosts = process->hosts;
    const struct hosts_profile *profile = &hosts->profile;
    uint64_t delay_us = nk_prng_between(&hosts->prng, 5, profile->job_us_max);
    if (nk_prng_chance(&hosts->prng, profile->job_slow)) {
        delay_us += nk_prng_below(&hosts->prng, profile->job_slow_us);
    }
    if (hosts->now_us < process->slow_until_us) {
        delay_us += nk_prng_below(&hosts->prng, process->slow_until_us - hosts->now_us);
    }
    return delay_us;
}

static enum nk_err submit_job(void *ctx, enum nk_lane lane, struct nk_job *nk_job)
{
    struct hosts_process *process = ctx;
    if (process->dying) {
        return NK_BUSY;
    }
    struct job *job = nk_alloc_zero(1, sizeof *job);
    job->event.fire = step_job;
    job->process = process;
    job->lane = lane;
    job->job = nk_job;
    nk_list_append(&process->jobs, &job->link);
    uint64_t delay_us = draw_job_delay_us(process);
    if (lane == NK_LANE_LOG && process->sync_us > 0) {
        delay_us = process->sync_us;
    }
    hosts_at(process->hosts, process->hosts->now_us + delay_us, &job->event);
    return NK_OK;
}

static void request_tick(void *ctx)
{
    hosts_request_tick(ctx);
}

static const struct nk_worker_ops worker_ops = {submit_job, request_tick};

void hosts_worker_attach(struct hosts_process *process)
{
    process->env.worker = (struct nk_worker){&worker_ops, process, 2};
}

void hosts_worker_drain(struct hosts_process *process)
{
    while (!nk_list_empty(&process->jobs)) {
        struct job *job = NK_CONTAINER_OF(process->jobs.next, struct job, link);
        hosts_cancel(process->hosts, &job->event);
        if (!job->ran) {
            job->job->run(job->job);
        }
        complete_job(job);
    }
}
