#pragma once

/* Tracks the background jobs of a database and their assignment to workers.
 *
 * The state of a job is a single atomic word:
 *
 *   idle     The job does not exist.
 *   waiting  The job exists but has not been scheduled.
 *   ready    A worker may claim the job.
 *   running  A worker has claimed the job.
 *   done     The job has finished or failed, and the event loop must collect the result.
 *
 * The event loop makes one job ready for each worker that it assigns to the database, and collects
 * one job for each worker that returns. A worker claims the most urgent ready job rather than a
 * specific one. The number of busy workers therefore always equals the number of jobs that are
 * ready, running or done. */

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/err.h"

enum lsm_job_state {
    LSM_JOB_IDLE,
    LSM_JOB_WAITING,
    LSM_JOB_READY,
    LSM_JOB_RUNNING,
    LSM_JOB_DONE,
};

/* Indexes into a database's array of jobs, in order of decreasing priority. */
enum {
    LSM_JOB_FLUSH,
    LSM_JOB_PURGE,
    LSM_JOB_INGEST,
    /* The first of eight slots for subcompactions. */
    LSM_JOB_SUBCOMPACTIONS,
    LSM_JOB_COUNT = LSM_JOB_SUBCOMPACTIONS + 8,
};

struct lsm_job {
    _Atomic uint32_t state;

    /* The result of the last slice. The event loop may read it when the job is done or ready. */
    enum nk_err err;

    /* The subcompaction that this job runs. The event loop sets it while the job is idle. */
    struct lsm_subcompaction *sub;
};

/* Returns the state of a job. All functions up to lsm_job_collect must be called on the event loop
 * thread. */
enum lsm_job_state lsm_job_state(const struct lsm_job *job);

/* Changes an idle or waiting job to ready. */
void lsm_job_schedule(struct lsm_job *job);

/* Changes an idle job to waiting. */
void lsm_job_wait(struct lsm_job *job);

/* Changes a waiting job to idle. */
void lsm_job_clear(struct lsm_job *job);

/* Returns an idle subcompaction slot, or NULL if all slots are in use. */
struct lsm_job *lsm_job_idle_subcompaction(struct lsm_job *jobs);

/* Selects a job on behalf of a worker that has returned, and changes its state to waiting. A job in
 * the done state is preferred. Otherwise, the function selects a ready job that no worker has
 * claimed. At least one such job always exists. */
struct lsm_job *lsm_job_collect(struct lsm_job *jobs, bool *out_done);

/* Claims the most urgent ready job for the calling worker. Returns NULL if no job is ready, which
 * happens when the worker's previous job is done. In rare cases, NULL is also returned because a
 * job became ready just after it was checked. That job is then claimed by the next call, or
 * collected when the worker returns. */
struct lsm_job *lsm_job_claim(struct lsm_job *jobs);

/* Changes a running job to done if `done` is set, and to ready otherwise. */
void lsm_job_release(struct lsm_job *job, bool done, enum nk_err err);
