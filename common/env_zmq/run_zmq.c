/* The event loop of a process. Each iteration performs these steps:
 *
 *   1. Deliver frames from each socket to role.receive, for a bounded time. Then let the frontend,
 *      if there is one, send the resulting responses and receive requests.
 *   2. Run the done() callbacks of completed jobs.
 *   3. Call role.tick if there was any work, another thread woke the loop, or a timer is due.
 *   4. Call each_second once a second.
 *   5. Poll all descriptors. Block until the next tick only if no socket has pending frames.
 *
 * A single tick flushes the output of a whole iteration, so batches grow with the load without a
 * timer. Step 5 always polls, so that a busy socket cannot starve other descriptors.
 *
 * The duration of an iteration bounds the queueing delay of incoming events. It is therefore
 * measured from the time at which the loop was due to wake up. */

#include "net_zmq.h"

#include <sys/signalfd.h>
#include <unistd.h>

#include "common/base/units.h"

/* The maximum sleep time. It must be less than one second, so that the loop reports a heartbeat to
 * the health check at least once a second. */
#define SLEEP_US_MAX      (500 * NK_US_PER_MS)

/* Iterations that take at least SLOW_ITERATION_US are logged, at most once per LOG_INTERVAL_US. */
#define SLOW_ITERATION_US (200 * NK_US_PER_MS)
#define LOG_INTERVAL_US   (10 * NK_US_PER_SEC)

/* The time spent in each phase of an iteration. */
struct iteration {
    /* The wakeup delay, caused by CPU contention or by the process being suspended. */
    uint64_t late_us;
    uint64_t frames_us;
    uint64_t jobs_us;

    /* Includes the time spent in each_second. */
    uint64_t tick_us;
};

struct loop {
    const struct nk_run_options *options;

    /* UINT64_MAX if no timer is pending. */
    uint64_t next_tick_us;

    /* The wakeup count at the last tick. */
    uint64_t ticked_wakeups;

    /* When each_second is next due. */
    uint64_t each_second_due_us;

    /* Whether the last poll reported the frontend's descriptor, and whether the frontend has other
     * work. */
    bool is_frontend_readable;
    bool is_frontend_busy;

    /* The wakeup delay of the next iteration. */
    uint64_t late_us;

    /* The start time of the next iteration. */
    uint64_t woken_us;

    /* The slowest iteration since the last log message. */
    struct iteration slowest;

    /* The earliest time of the next log message. */
    uint64_t next_log_us;

    /* When shutdown begins, or UINT64_MAX if no stop signal has arrived. */
    uint64_t shutdown_due_us;
    bool stopping;

    /* Valid while `stopping` is set. */
    uint64_t stop_deadline_us;
};

static enum nk_err run_iteration(struct loop *loop, bool *out_end, struct nk_text *reason);
static void deliver_frame(void *ctx, nk_peer from, struct nk_bytes frame);
static void record_iteration(struct loop *loop, const struct iteration *iteration, uint64_t now_us);
static void wait_for_events(struct loop *loop, uint64_t wakeups, uint64_t now_us);
static int sleep_ms(const struct loop *loop, uint64_t now_us);
static void announce_shutdown(struct loop *loop, uint64_t now_us);
static void begin_stop(struct loop *loop);
static void drain_signals(int fd);

enum nk_err nk_run(const struct nk_run_options *options, bool *out_stuck, struct nk_text *reason)
{
    *out_stuck = false;
    struct loop loop = {
        .options = options, .ticked_wakeups = UINT64_MAX, .shutdown_due_us = UINT64_MAX};
    struct nk_loop_source jobs = options->jobs;
    enum nk_err err = env_zmq_watch(options->zmq, jobs.fd, ENV_ZMQ_WAKE_JOBS);
    if (err == NK_OK) {
        err = env_zmq_watch(options->zmq, options->stop_fd, ENV_ZMQ_WAKE_STOP);
    }
    if (err == NK_OK && options->udp_fd >= 0) {
        err = env_zmq_watch(options->zmq, options->udp_fd, ENV_ZMQ_WAKE_UDP);
    }
    if (err == NK_OK && options->frontend.poll != NULL) {
        err = env_zmq_watch(options->zmq, options->frontend.fd, ENV_ZMQ_WAKE_FRONTEND);
    }
    if (err != NK_OK) {
        nk_text_add(reason, "failed to add a descriptor to the event loop");
        return err;
    }
    bool end = false;
    loop.woken_us = nk_mono_us(&options->clock);
    while (!end && err == NK_OK) {
        err = run_iteration(&loop, &end, reason);
    }
    *out_stuck = !jobs.ops->finish(jobs.ctx, (int)options->finish_timeout_ms);
    env_zmq_unwatch(options->zmq, jobs.fd);
    env_zmq_unwatch(options->zmq, options->stop_fd);
    if (options->udp_fd >= 0) {
        env_zmq_unwatch(options->zmq, options->udp_fd);
    }
    if (options->frontend.poll != NULL) {
        env_zmq_unwatch(options->zmq, options->frontend.fd);
    }
    return err;
}

static void poll_frontend(struct loop *loop)
{
    const struct nk_loop_frontend *frontend = &loop->options->frontend;
    if (frontend->poll != NULL) {
        loop->is_frontend_busy = frontend->poll(frontend->ctx, loop->is_frontend_readable);
        loop->is_frontend_readable = false;
    }
}

static enum nk_err run_iteration(struct loop *loop, bool *out_end, struct nk_text *reason)
{
    const struct nk_run_options *options = loop->options;
    const struct nk_loop_source *jobs = &options->jobs;
    size_t event_count = env_zmq_pump(options->zmq, &options->clock, deliver_frame, loop);
    poll_frontend(loop);
    uint64_t wakeups = jobs->ops->wakeups(jobs->ctx);
    uint64_t pumped_us = nk_mono_us(&options->clock);
    event_count += jobs->ops->run_done(jobs->ctx);
    uint64_t now_us = nk_mono_us(&options->clock);
    bool woken = wakeups != loop->ticked_wakeups;
    struct iteration iteration = {.late_us = loop->late_us,
                                  .frames_us = pumped_us - loop->woken_us,
                                  .jobs_us = now_us - pumped_us};
    uint64_t done_us = now_us;
    nk_health_heartbeat(options->health);
    if (event_count > 0 || woken || now_us >= loop->next_tick_us) {
        loop->next_tick_us = options->ops->tick(options->role);
        loop->ticked_wakeups = wakeups;
        enum nk_err err = options->ops->fault(options->role, reason);
        if (err != NK_OK) {
            return err;
        }
        poll_frontend(loop);
        now_us = nk_mono_us(&options->clock);
    }
    if (loop->stopping && options->ops->stopped(options->role)) {
        *out_end = true;
        return NK_OK;
    }
    if (loop->stopping && now_us >= loop->stop_deadline_us) {
        nk_text_add(reason, "graceful shutdown timed out");
        return NK_TIMEOUT;
    }
    if (options->each_second != NULL && now_us >= loop->each_second_due_us) {
        loop->each_second_due_us = now_us + NK_US_PER_SEC;
        options->each_second(options->ctx);
    }
    if (options->each_iteration != NULL) {
        options->each_iteration(options->ctx, now_us);
    }
    now_us = nk_mono_us(&options->clock);
    iteration.tick_us = now_us - done_us;
    record_iteration(loop, &iteration, now_us);
    wait_for_events(loop, wakeups, now_us);
    return NK_OK;
}

static uint64_t total_us(const struct iteration *iteration)
{
    return iteration->late_us + iteration->frames_us + iteration->jobs_us + iteration->tick_us;
}

static void record_iteration(struct loop *loop, const struct iteration *iteration, uint64_t now_us)
{
    const struct nk_run_options *options = loop->options;
    env_zmq_record_iteration(options->zmq, total_us(iteration));
    if (total_us(iteration) > total_us(&loop->slowest)) {
        loop->slowest = *iteration;
    }
    if (total_us(&loop->slowest) < SLOW_ITERATION_US || now_us < loop->next_log_us) {
        return;
    }
    nk_log_warn(&options->log, options->ops->name, "slow event loop iteration",
                NK_LOG_NUMBER("late_ms", loop->slowest.late_us / NK_US_PER_MS),
                NK_LOG_NUMBER("frames_ms", loop->slowest.frames_us / NK_US_PER_MS),
                NK_LOG_NUMBER("jobs_ms", loop->slowest.jobs_us / NK_US_PER_MS),
                NK_LOG_NUMBER("tick_ms", loop->slowest.tick_us / NK_US_PER_MS));
    loop->slowest = (struct iteration){0};
    loop->next_log_us = now_us + LOG_INTERVAL_US;
}

static void deliver_frame(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct loop *loop = ctx;
    loop->options->ops->receive(loop->options->role, from, frame);
}

static void wait_for_events(struct loop *loop, uint64_t wakeups, uint64_t now_us)
{
    const struct nk_run_options *options = loop->options;
    const struct nk_loop_source *jobs = &options->jobs;
    bool has_work = env_zmq_pending(options->zmq) || loop->is_frontend_busy;
    int timeout_ms = has_work ? 0 : sleep_ms(loop, now_us);
    bool asleep = timeout_ms > 0 && jobs->ops->sleep(jobs->ctx, wakeups);
    unsigned wakes = env_zmq_wait(options->zmq, asleep ? timeout_ms : 0);
    if (asleep) {
        jobs->ops->awake(jobs->ctx, (wakes & ENV_ZMQ_WAKE_JOBS) != 0);
    }
    loop->is_frontend_readable = (wakes & ENV_ZMQ_WAKE_FRONTEND) != 0;
    uint64_t wanted_us = now_us + (asleep ? (uint64_t)timeout_ms * NK_US_PER_MS : 0);
    uint64_t woken_us = nk_mono_us(&options->clock);
    loop->woken_us = woken_us;
    loop->late_us = woken_us > wanted_us ? woken_us - wanted_us : 0;
    if ((wakes & ENV_ZMQ_WAKE_UDP) != 0) {
        loop->next_tick_us = 0;
    }
    if ((wakes & ENV_ZMQ_WAKE_STOP) != 0) {
        drain_signals(options->stop_fd);
        if (loop->shutdown_due_us == UINT64_MAX) {
            announce_shutdown(loop, woken_us);
        }
    }
    if (!loop->stopping && woken_us >= loop->shutdown_due_us) {
        begin_stop(loop);
    }
}

/* Returns the poll timeout, rounded up because waking a millisecond late is cheaper than waking
 * before anything is due. */
static int sleep_ms(const struct loop *loop, uint64_t now_us)
{
    uint64_t until_us = nk_min_u64(loop->next_tick_us, now_us + SLEEP_US_MAX);
    until_us = loop->stopping ? until_us : nk_min_u64(until_us, loop->shutdown_due_us);
    if (until_us <= now_us) {
        return 0;
    }
    return (int)((until_us - now_us + NK_US_PER_MS - 1) / NK_US_PER_MS);
}

/* Marks the process as not ready and schedules the shutdown. The process continues to handle
 * requests during the delay, because clients and load balancers keep sending requests until they
 * detect the readiness change. */
static void announce_shutdown(struct loop *loop, uint64_t now_us)
{
    const struct nk_run_options *options = loop->options;
    const char *reason = NULL;
    uint64_t delay_us = 0;
    if (nk_health_ready(options->health, &reason)) {
        delay_us = options->stop_delay_ms * NK_US_PER_MS;
        if (options->ops->leave != NULL) {
            delay_us = nk_max_u64(delay_us, options->ops->leave(options->role));
        }
    }
    loop->shutdown_due_us = now_us + delay_us;
    if (delay_us > 0) {
        loop->next_tick_us = 0;
        if (options->leaving != NULL) {
            options->leaving(options->ctx);
        }
        nk_health_leave(options->health);
        nk_log_info(&options->log, options->ops->name,
                    "reporting not ready; serving until the shutdown delay expires",
                    NK_LOG_NUMBER("delay_ms", delay_us / NK_US_PER_MS));
    }
}

static void begin_stop(struct loop *loop)
{
    const struct nk_run_options *options = loop->options;
    nk_log_info(&options->log, options->ops->name, "stopping",
                NK_LOG_NUMBER("timeout_ms", options->stop_timeout_ms));
    loop->stopping = true;
    loop->stop_deadline_us =
        nk_mono_us(&options->clock) + (uint64_t)options->stop_timeout_ms * NK_US_PER_MS;
    loop->next_tick_us = 0;
    if (options->stopping != NULL) {
        options->stopping(options->ctx);
    }
    options->ops->stop(options->role);
}

/* Discards pending stop signals. Repeated signals are ignored, because Ctrl-C reaches the whole
 * process group and the supervisor then sends its own signal. */
static void drain_signals(int fd)
{
    struct signalfd_siginfo signal;
    while (read(fd, &signal, sizeof signal) == (ssize_t)sizeof signal) {
    }
}
