#include "services/shardhost/engine/lsm/job.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <signal.h>

TestSuite(lsm_job, .timeout = 5);

static void make_idle(struct lsm_job *jobs)
{
    for (size_t i = 0; i < LSM_JOB_COUNT; i++) {
        atomic_init(&jobs[i].state, LSM_JOB_IDLE);
    }
}

Test(lsm_job, claims_flush_first)
{
    struct lsm_job jobs[LSM_JOB_COUNT] = {0};
    make_idle(jobs);
    lsm_job_wait(&jobs[LSM_JOB_SUBCOMPACTIONS]);
    lsm_job_schedule(&jobs[LSM_JOB_SUBCOMPACTIONS]);
    lsm_job_schedule(&jobs[LSM_JOB_PURGE]);
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
    cr_expect_eq(lsm_job_claim(jobs), &jobs[LSM_JOB_FLUSH]);
    cr_expect_eq(lsm_job_claim(jobs), &jobs[LSM_JOB_PURGE]);
    cr_expect_eq(lsm_job_claim(jobs), &jobs[LSM_JOB_SUBCOMPACTIONS]);
}

Test(lsm_job, collects_done_job_before_least_urgent_ready_job)
{
    struct lsm_job jobs[LSM_JOB_COUNT] = {0};
    bool done = true;
    make_idle(jobs);
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
    lsm_job_schedule(&jobs[LSM_JOB_SUBCOMPACTIONS + 1]);
    cr_expect_eq(lsm_job_collect(jobs, &done), &jobs[LSM_JOB_SUBCOMPACTIONS + 1]);
    cr_expect_not(done);
    cr_expect_eq(lsm_job_state(&jobs[LSM_JOB_SUBCOMPACTIONS + 1]), LSM_JOB_WAITING);
    lsm_job_schedule(&jobs[LSM_JOB_SUBCOMPACTIONS + 1]);
    struct lsm_job *job = lsm_job_claim(jobs);
    lsm_job_release(job, true, NK_IO);
    cr_expect_eq(lsm_job_collect(jobs, &done), &jobs[LSM_JOB_FLUSH]);
    cr_expect(done);
    cr_expect_eq(job->err, NK_IO);
    lsm_job_clear(job);
    cr_expect_eq(lsm_job_state(job), LSM_JOB_IDLE);
}

Test(lsm_job, unfinished_job_can_be_claimed_again)
{
    struct lsm_job jobs[LSM_JOB_COUNT] = {0};
    make_idle(jobs);
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
    struct lsm_job *job = lsm_job_claim(jobs);
    lsm_job_release(job, false, NK_OK);
    cr_expect_eq(lsm_job_claim(jobs), job);
}

Test(lsm_job, claim_returns_null_without_ready_job)
{
    struct lsm_job jobs[LSM_JOB_COUNT] = {0};
    make_idle(jobs);
    cr_expect_null(lsm_job_claim(jobs));
    lsm_job_wait(&jobs[LSM_JOB_SUBCOMPACTIONS]);
    cr_expect_null(lsm_job_claim(jobs));
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
    struct lsm_job *job = lsm_job_claim(jobs);
    cr_assert_not_null(job);
    cr_expect_null(lsm_job_claim(jobs));
    lsm_job_release(job, true, NK_OK);
    cr_expect_null(lsm_job_claim(jobs));
}

Test(lsm_job, aborts_on_scheduling_twice, .signal = SIGABRT)
{
    struct lsm_job jobs[LSM_JOB_COUNT] = {0};
    make_idle(jobs);
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
    lsm_job_schedule(&jobs[LSM_JOB_FLUSH]);
}
