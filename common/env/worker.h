#pragma once

/* Runs blocking or long-running jobs off the event loop. common/env_posix/worker_posix.c uses
 * threads, and the simulator schedules the jobs itself.
 *
 * The submitter owns a job and must keep it valid until `done` has been called. `run` executes on a
 * worker thread and may access only the job's own data and data that is documented as shared.
 * `done` executes on the event loop thread. Jobs in the log lane run one at a time in submission
 * order. Jobs in the other lanes may run concurrently and in any order. */

#include "common/base/err.h"
#include "common/base/mpsc.h"

enum nk_lane {
    /* Raft log writes. The lane has a dedicated thread, so they never wait for other work. */
    NK_LANE_LOG,
    /* Reads that miss the cache, and shard activation. */
    NK_LANE_READ,
    /* Flushes, compactions and cleanup. */
    NK_LANE_BACKGROUND,
    /* Long scans. They have the priority of background work, but do not wait behind it. */
    NK_LANE_SCAN,
    NK_LANE_COUNT,
};

struct nk_job {
    void (*run)(struct nk_job *job);
    void (*done)(struct nk_job *job);

    /* Reserved for the implementation. */
    struct nk_mpsc_node node;
};

struct nk_worker_ops {
    /* Queues a job, or returns NK_BUSY if the lane is full. Must be called on the event loop
     * thread. */
    enum nk_err (*submit)(void *ctx, enum nk_lane lane, struct nk_job *job);

    /* Schedules a tick of the role. May be called on any thread. */
    void (*wake)(void *ctx);
};

struct nk_worker {
    const struct nk_worker_ops *ops;
    void *ctx;

    /* The numbers of threads in the background lane and in the read lane, or 0 if unknown. */
    unsigned background_threads;
    unsigned read_threads;
};

static inline enum nk_err nk_worker_submit(const struct nk_worker *worker, enum nk_lane lane,
                                           struct nk_job *job)
{
    return worker->ops->submit(worker->ctx, lane, job);
}

static inline void nk_worker_wake(const struct nk_worker *worker)
{
    worker->ops->wake(worker->ctx);
}
