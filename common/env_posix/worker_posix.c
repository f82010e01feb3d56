/* Implements common/env/worker.h with thread pools.
 *
 * Each lane has its own bounded queue and its own threads, so a long compaction never delays a log
 * write. A worker pushes each completed job onto a shared queue and wakes the event loop, which
 * calls done(). The condition variable is signaled only if a thread is idle, so submitting to a
 * busy lane needs no system call.
 *
 * The lane's mutex orders submit() before run(). The release in nk_mpsc_push and the acquire in
 * nk_mpsc_take_all order run() before done(). */

#include "env_posix.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/mpsc.h"
#include "common/base/units.h"

#include "wakeup.h"
#include "fs_posix.h"

/* Under contention, a background thread gets about a tenth of a normal thread's CPU share. */
#define BACKGROUND_NICE 10
#define NICE_MAX        19

/* The shortest and longest time slices that Linux allows. */
#define SLICE_SHORT_NS  UINT64_C(100000)
#define SLICE_LONG_NS   UINT64_C(100000000)

struct lane {
    struct env_posix_worker *worker;
    pthread_t *threads;

    /* The number of threads that have been started. */
    unsigned thread_count;

    /* Protects the fields below. */
    pthread_mutex_t lock;
    pthread_cond_t work;

    /* The queued jobs in FIFO order. `last` is valid only if `first` is not NULL. */
    struct nk_mpsc_node *first;
    struct nk_mpsc_node *last;

    /* The number of queued jobs, at most NK_WORKER_JOBS_MAX. */
    size_t waiting;
    unsigned idle_threads;
    bool stopping;
};

struct env_posix_worker {
    struct lane lanes[NK_LANE_COUNT];
    struct nk_mpsc finished;
    struct wakeup wakeup;

    /* Only the event loop thread accesses the remaining fields. */

    /* The number of submitted jobs whose done() has not been called. */
    size_t unfinished;

    /* Set when the worker stops accepting jobs. */
    bool closed;
};

static const char *const lane_names[NK_LANE_COUNT] = {
    [NK_LANE_LOG] = "log",
    [NK_LANE_READ] = "read",
    [NK_LANE_BACKGROUND] = "background",
    [NK_LANE_SCAN] = "scan",
};

static enum nk_err lane_start(struct lane *lane, const char *name, unsigned thread_count,
                              struct nk_text *reason);
static void lane_init(struct lane *lane, struct env_posix_worker *worker, unsigned thread_count);
static void lane_stop(struct lane *lane);
static void *lane_main(void *lane);
static struct nk_job *lane_take(struct lane *lane);
static size_t run_done(void *ctx);
static bool drain_jobs(void *ctx, int timeout_ms);

enum nk_err env_posix_worker_open(const struct env_posix_worker_options *options,
                                  struct env_posix_worker **out_worker, struct nk_text *reason)
{
    NK_ASSERT(options->read_threads > 0);
    NK_ASSERT(options->background_threads > 0);
    struct env_posix_worker *worker = nk_alloc_zero(1, sizeof *worker);
    nk_mpsc_init(&worker->finished);
    enum nk_err err = wakeup_init(&worker->wakeup);
    if (err != NK_OK) {
        env_posix_describe_errno(reason, "cannot create", "an eventfd", errno);
        nk_free(worker);
        return err;
    }
    const unsigned thread_counts[NK_LANE_COUNT] = {
        [NK_LANE_LOG] = 1,
        [NK_LANE_READ] = options->read_threads,
        [NK_LANE_BACKGROUND] = options->background_threads,
        [NK_LANE_SCAN] = options->read_threads,
    };
    for (size_t i = 0; i < NK_LANE_COUNT; i++) {
        lane_init(&worker->lanes[i], worker, thread_counts[i]);
    }
    for (size_t i = 0; i < NK_LANE_COUNT && err == NK_OK; i++) {
        err = lane_start(&worker->lanes[i], lane_names[i], thread_counts[i], reason);
    }
    if (err != NK_OK) {
        env_posix_worker_close(&worker);
        return err;
    }
    *out_worker = worker;
    return NK_OK;
}

void env_posix_worker_close(struct env_posix_worker **worker)
{
    if (worker == NULL || *worker == NULL) {
        return;
    }
    (void)drain_jobs(*worker, -1);
    for (size_t i = 0; i < NK_LANE_COUNT; i++) {
        lane_stop(&(*worker)->lanes[i]);
    }
    wakeup_deinit(&(*worker)->wakeup);
    nk_free(*worker);
    *worker = NULL;
}

static enum nk_err submit_job(void *ctx, enum nk_lane lane_number, struct nk_job *job)
{
    struct env_posix_worker *worker = ctx;
    struct lane *lane = &worker->lanes[lane_number];
    if (worker->closed) {
        return NK_BUSY;
    }
    (void)pthread_mutex_lock(&lane->lock);
    if (lane->waiting == NK_WORKER_JOBS_MAX) {
        (void)pthread_mutex_unlock(&lane->lock);
        return NK_BUSY;
    }
    job->node.next = NULL;
    if (lane->first == NULL) {
        lane->first = &job->node;
    } else {
        lane->last->next = &job->node;
    }
    lane->last = &job->node;
    lane->waiting++;
    bool has_idle_thread = lane->idle_threads > 0;
    (void)pthread_mutex_unlock(&lane->lock);
    if (has_idle_thread) {
        (void)pthread_cond_signal(&lane->work);
    }
    worker->unfinished++;
    return NK_OK;
}

static void wake_loop(void *ctx)
{
    struct env_posix_worker *worker = ctx;
    wakeup_signal(&worker->wakeup);
}

struct nk_worker env_posix_worker(struct env_posix_worker *worker)
{
    static const struct nk_worker_ops ops = {submit_job, wake_loop};
    return (struct nk_worker){&ops, worker, worker->lanes[NK_LANE_BACKGROUND].thread_count,
                              worker->lanes[NK_LANE_READ].thread_count};
}

/* ---- Event loop interface ---- */

static uint64_t read_wakeups(void *ctx)
{
    struct env_posix_worker *worker = ctx;
    return wakeup_word(&worker->wakeup);
}

static bool sleep_until_woken(void *ctx, uint64_t seen)
{
    struct env_posix_worker *worker = ctx;
    return wakeup_wait(&worker->wakeup, seen);
}

static void mark_awake(void *ctx, bool readable)
{
    struct env_posix_worker *worker = ctx;
    wakeup_awake(&worker->wakeup, readable);
}

static size_t run_done(void *ctx)
{
    struct env_posix_worker *worker = ctx;
    size_t count = 0;
    if (nk_mpsc_empty(&worker->finished)) {
        return 0;
    }
    struct nk_mpsc_node *node = nk_mpsc_take_all(&worker->finished);
    while (node != NULL) {
        struct nk_job *job = NK_CONTAINER_OF(node, struct nk_job, node);

        /* Advance first, because done() may resubmit or free the job. */
        node = node->next;
        NK_ASSERT(worker->unfinished > 0);
        worker->unfinished--;
        job->done(job);
        count++;
    }
    return count;
}

static bool drain_jobs(void *ctx, int timeout_ms)
{
    struct env_posix_worker *worker = ctx;
    struct nk_clock clock = env_posix_clock();
    uint64_t start_us = nk_mono_us(&clock);
    worker->closed = true;
    while (worker->unfinished > 0) {
        uint64_t seen = wakeup_word(&worker->wakeup);
        if (run_done(worker) > 0 || !wakeup_wait(&worker->wakeup, seen)) {
            continue;
        }
        int left_ms = -1;
        if (timeout_ms >= 0) {
            uint64_t elapsed_ms = (nk_mono_us(&clock) - start_us) / NK_US_PER_MS;
            left_ms = timeout_ms - (int)nk_min_u64(elapsed_ms, (uint64_t)timeout_ms);
        }
        struct pollfd wait = {.fd = worker->wakeup.fd, .events = POLLIN};
        int ready = poll(&wait, 1, left_ms);
        wakeup_awake(&worker->wakeup, ready > 0);
        if (left_ms == 0 && ready == 0) {
            return false;
        }
    }
    return true;
}

struct nk_loop_source env_posix_loop_source(struct env_posix_worker *worker)
{
    static const struct nk_loop_source_ops ops = {
        .wakeups = read_wakeups,
        .run_done = run_done,
        .sleep = sleep_until_woken,
        .awake = mark_awake,
        .finish = drain_jobs,
    };
    return (struct nk_loop_source){&ops, worker, worker->wakeup.fd};
}

/* ---- Lanes ---- */

static void lane_init(struct lane *lane, struct env_posix_worker *worker, unsigned thread_count)
{
    lane->worker = worker;
    lane->threads = nk_alloc_zero(thread_count, sizeof *lane->threads);
    int failed = pthread_mutex_init(&lane->lock, NULL);
    NK_ASSERT(failed == 0);
    failed = pthread_cond_init(&lane->work, NULL);
    NK_ASSERT(failed == 0);
}

/* Starts the lane's threads with all signals blocked, so that only the event loop handles
 * signals. */
static enum nk_err lane_start(struct lane *lane, const char *name, unsigned thread_count,
                              struct nk_text *reason)
{
    sigset_t all;
    sigset_t before;
    (void)sigfillset(&all);
    int error = pthread_sigmask(SIG_SETMASK, &all, &before);
    NK_ASSERT(error == 0);
    while (lane->thread_count < thread_count && error == 0) {
        error = pthread_create(&lane->threads[lane->thread_count], NULL, lane_main, lane);
        if (error == 0) {
            char thread_name[16];
            (void)snprintf(thread_name, sizeof thread_name, "%s-%u", name, lane->thread_count);
            (void)pthread_setname_np(lane->threads[lane->thread_count], thread_name);
            lane->thread_count++;
        }
    }
    int restored = pthread_sigmask(SIG_SETMASK, &before, NULL);
    NK_ASSERT(restored == 0);
    if (error != 0) {
        env_posix_describe_errno(reason, "cannot start a thread for", name, error);
        return NK_IO;
    }
    return NK_OK;
}

static void lane_stop(struct lane *lane)
{
    (void)pthread_mutex_lock(&lane->lock);
    lane->stopping = true;
    (void)pthread_mutex_unlock(&lane->lock);
    (void)pthread_cond_broadcast(&lane->work);
    for (unsigned i = 0; i < lane->thread_count; i++) {
        int failed = pthread_join(lane->threads[i], NULL);
        NK_ASSERT(failed == 0);
    }
    NK_ASSERT(lane->first == NULL);
    (void)pthread_cond_destroy(&lane->work);
    (void)pthread_mutex_destroy(&lane->lock);
    nk_free(lane->threads);
}

/* Version 0 of the kernel's struct sched_attr, which glibc does not define. */
struct thread_sched_attr {
    uint32_t size;
    uint32_t policy;
    uint64_t flags;
    int32_t nice;
    uint32_t priority;
    uint64_t slice_ns;
    uint64_t deadline_ns;
    uint64_t period_ns;
};

/* Sets the scheduling parameters of the calling thread. Clients wait for reads and log writes, so
 * those lanes get short time slices. Background work and scans can run for a long time, so they
 * get a low priority and long slices. Since Linux 6.12, the waking thread with the shorter slice
 * runs first, and older kernels ignore the slice. If the call fails, the thread retains the
 * defaults. */
static void set_thread_scheduling(enum nk_lane lane)
{
    struct thread_sched_attr attr = {.size = sizeof attr,
                                     .policy = (uint32_t)sched_getscheduler(0)};
    errno = 0;

    /* On Linux, this returns the nice value of the calling thread. */
    attr.nice = getpriority(PRIO_PROCESS, 0);
    if (errno != 0) {
        return;
    }
    attr.slice_ns = SLICE_SHORT_NS;
    if (lane == NK_LANE_BACKGROUND || lane == NK_LANE_SCAN) {
        attr.nice += BACKGROUND_NICE;
        attr.nice = attr.nice < NICE_MAX ? attr.nice : NICE_MAX;
        attr.slice_ns = SLICE_LONG_NS;
    }
    (void)syscall(SYS_sched_setattr, 0, &attr, 0);
}

static void *lane_main(void *argument)
{
    struct lane *lane = argument;
    struct env_posix_worker *worker = lane->worker;
    set_thread_scheduling((enum nk_lane)(lane - worker->lanes));
    for (;;) {
        struct nk_job *job = lane_take(lane);
        if (job == NULL) {
            return NULL;
        }
        job->run(job);
        nk_mpsc_push(&worker->finished, &job->node);
        wakeup_signal(&worker->wakeup);
    }
}

/* Waits for the next job and dequeues it. Returns NULL when the lane is stopping. */
static struct nk_job *lane_take(struct lane *lane)
{
    (void)pthread_mutex_lock(&lane->lock);
    while (lane->first == NULL && !lane->stopping) {
        lane->idle_threads++;
        (void)pthread_cond_wait(&lane->work, &lane->lock);
        lane->idle_threads--;
    }
    struct nk_mpsc_node *node = lane->first;
    if (node != NULL) {
        NK_ASSERT(lane->waiting > 0);
        lane->first = node->next;
        lane->waiting--;
    }
    (void)pthread_mutex_unlock(&lane->lock);
    return node != NULL ? NK_CONTAINER_OF(node, struct nk_job, node) : NULL;
}
