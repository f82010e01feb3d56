/* Jobs: each runs at some moment after its submission, in one piece, and its end is heard at some
 * later moment, not while the loop is paused; the log lane keeps its order, the others do not. */

#include "common/base/alloc.h"
#include "tests/sim/shardhost/hosts.h"

struct job {
    struct hosts_event event;
    struct nk_list link; /* process->jobs, in order of submission */
    struct hosts_process *process;
    enum nk_lane lane;
    struct nk_job *job;
    bool ran;
};

static bool first_of_log(const struct job *job)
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

static void finish(struct job *job)
{
    struct nk_job *done = job->job;
    nk_list_remove(&job->link);
    nk_free(job);
    done->done(done);
}

static void fire(struct hosts_event *event)
{
    struct job *job = NK_CONTAINER_OF(event, struct job, event);
    struct hosts_process *process = job->process;
    struct hosts *hosts = process->hosts;
    if (job->lane == NK_LANE_LOG && !first_of_log(job)) {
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
    finish(job);
    hosts_loop_ends(process, "the end of a job");
    hosts_soon(process);
}

static uint64_t delay_of(const struct hosts_process *process)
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

static enum nk_err submit(void *ctx, enum nk_lane lane, struct nk_job *nk_job)
{
    struct hosts_process *process = ctx;
    if (process->dying) {
        return NK_BUSY;
    }
    struct job *job = nk_alloc_zero(1, sizeof *job);
    job->event.fire = fire;
    job->process = process;
    job->lane = lane;
    job->job = nk_job;
    nk_list_append(&process->jobs, &job->link);
    uint64_t delay_us = delay_of(process);
    if (lane == NK_LANE_LOG && process->sync_us > 0) {
        delay_us = process->sync_us;
    }
    hosts_at(process->hosts, process->hosts->now_us + delay_us, &job->event);
    return NK_OK;
}

static void wake(void *ctx)
{
    hosts_soon(ctx);
}

static const struct nk_worker_ops worker_ops = {submit, wake};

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
        finish(job);
    }
}
