/* The loop of a process.  One turn:
 *
 *   1. hand over what arrived at each socket, for a bounded time              role.receive
 *   2. run done() of finished jobs                                            job.done
 *   3. if either did something, another thread woke us, or its time has come  role.tick
 *   4. once a second                                                          each_second
 *   5. wait: not at all while sockets may have more, else until the next tick is due
 *   6. under load: let other threads run first (README D2)
 *
 * What a burst gathers leaves in one tick, so batches grow with the load and need no timer.  The
 * wait of step 5 also looks at all other descriptors, so that a busy socket starves no other.
 *
 * What reaches the process waits for at most one turn.  So each turn is measured, from the moment
 * when the loop wanted to wake up. */

#include "net_zmq.h"

#include <sched.h>
#include <sys/signalfd.h>
#include <unistd.h>

#include "common/base/units.h"

/* The longest sleep: nk_health_beat is due every second. */
#define SLEEP_US_MAX (500 * NK_US_PER_MS)

/* A turn that is worth a line in the log; at most one line in LINE_US. */
#define LONG_US      (200 * NK_US_PER_MS)
#define LINE_US      (10 * NK_US_PER_SEC)

/* Where the time of a turn went. */
struct turn {
    uint64_t late_us; /* it began so late: others had the processor, or the process was stopped */
    uint64_t frames_us;
    uint64_t jobs_us; /* done() */
    uint64_t tick_us; /* and each_second */
};

struct loop {
    const struct nk_run_options *options;
    uint64_t next_tick_us;   /* UINT64_MAX: not by time */
    uint64_t ticked_wakeups; /* wakeups that the last tick has seen */
    uint64_t second_us;      /* when each_second() is due */
    bool loaded;             /* several frames or jobs came in the last turn */
    uint64_t late_us;        /* of the turn that comes */
    uint64_t woken_us;       /* when it began; no time is left out between two turns */
    struct turn longest;     /* since the last line */
    uint64_t line_us;        /* when the next one may come */
    uint64_t leave_us; /* when the stop begins, after a stop signal; UINT64_MAX: none has come */
    bool stopping;
    uint64_t stop_deadline_us; /* while stopping */
};

static enum nk_err turn(struct loop *loop, bool *out_end, struct nk_text *reason);
static void deliver(void *ctx, nk_peer from, struct nk_bytes frame);
static void measure(struct loop *loop, const struct turn *turn, uint64_t now_us);
static void wait_for_news(struct loop *loop, uint64_t wakeups, uint64_t now_us);
static int sleep_ms(const struct loop *loop, uint64_t now_us);
static void leave(struct loop *loop, uint64_t now_us);
static void begin_stop(struct loop *loop);
static void empty_signals(int fd);

enum nk_err nk_run(const struct nk_run_options *options, bool *out_stuck, struct nk_text *reason)
{
    *out_stuck = false;
    struct loop loop = {.options = options, .ticked_wakeups = UINT64_MAX, .leave_us = UINT64_MAX};
    struct nk_loop_source jobs = options->jobs;
    enum nk_err err = env_zmq_watch(options->zmq, jobs.fd, ENV_ZMQ_WAKE_JOBS);
    if (err == NK_OK) {
        err = env_zmq_watch(options->zmq, options->stop_fd, ENV_ZMQ_WAKE_STOP);
    }
    if (err == NK_OK && options->udp_fd >= 0) {
        err = env_zmq_watch(options->zmq, options->udp_fd, ENV_ZMQ_WAKE_UDP);
    }
    if (err != NK_OK) {
        nk_text_add(reason, "cannot wait for the workers and stop signals");
        return err;
    }
    bool end = false;
    loop.woken_us = nk_mono_us(&options->clock);
    while (!end && err == NK_OK) {
        err = turn(&loop, &end, reason);
    }
    *out_stuck = !jobs.ops->finish(jobs.ctx, (int)options->finish_timeout_ms);
    env_zmq_unwatch(options->zmq, jobs.fd);
    env_zmq_unwatch(options->zmq, options->stop_fd);
    if (options->udp_fd >= 0) {
        env_zmq_unwatch(options->zmq, options->udp_fd);
    }
    return err;
}

static enum nk_err turn(struct loop *loop, bool *out_end, struct nk_text *reason)
{
    const struct nk_run_options *options = loop->options;
    const struct nk_loop_source *jobs = &options->jobs;
    uint64_t wakeups = jobs->ops->wakeups(jobs->ctx);
    size_t news = env_zmq_pump(options->zmq, &options->clock, deliver, loop);
    uint64_t pumped_us = nk_mono_us(&options->clock);
    news += jobs->ops->run_done(jobs->ctx);
    loop->loaded = news > 1;
    uint64_t now_us = nk_mono_us(&options->clock);
    struct turn turn = {.late_us = loop->late_us,
                        .frames_us = pumped_us - loop->woken_us,
                        .jobs_us = now_us - pumped_us};
    uint64_t done_us = now_us;
    nk_health_beat(options->health);
    if (news > 0 || wakeups != loop->ticked_wakeups || now_us >= loop->next_tick_us) {
        loop->next_tick_us = options->ops->tick(options->role);
        loop->ticked_wakeups = wakeups;
        enum nk_err err = options->ops->fault(options->role, reason);
        if (err != NK_OK) {
            return err;
        }
        now_us = nk_mono_us(&options->clock);
    }
    if (loop->stopping && options->ops->stopped(options->role)) {
        *out_end = true;
        return NK_OK;
    }
    if (loop->stopping && now_us >= loop->stop_deadline_us) {
        nk_text_add(reason, "the role had not stopped in time");
        return NK_TIMEOUT;
    }
    if (options->each_second != NULL && now_us >= loop->second_us) {
        loop->second_us = now_us + NK_US_PER_SEC;
        options->each_second(options->ctx);
        now_us = nk_mono_us(&options->clock);
    }
    turn.tick_us = now_us - done_us;
    measure(loop, &turn, now_us);
    wait_for_news(loop, wakeups, now_us);
    return NK_OK;
}

static uint64_t whole_us(const struct turn *turn)
{
    return turn->late_us + turn->frames_us + turn->jobs_us + turn->tick_us;
}

static void measure(struct loop *loop, const struct turn *turn, uint64_t now_us)
{
    const struct nk_run_options *options = loop->options;
    env_zmq_turned(options->zmq, whole_us(turn));
    if (whole_us(turn) > whole_us(&loop->longest)) {
        loop->longest = *turn;
    }
    if (whole_us(&loop->longest) < LONG_US || now_us < loop->line_us) {
        return;
    }
    nk_log_warn(&options->log, options->ops->name, "the loop stood still",
                NK_LOG_NUMBER("late_ms", loop->longest.late_us / NK_US_PER_MS),
                NK_LOG_NUMBER("frames_ms", loop->longest.frames_us / NK_US_PER_MS),
                NK_LOG_NUMBER("jobs_ms", loop->longest.jobs_us / NK_US_PER_MS),
                NK_LOG_NUMBER("tick_ms", loop->longest.tick_us / NK_US_PER_MS));
    loop->longest = (struct turn){0};
    loop->line_us = now_us + LINE_US;
}

static void deliver(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct loop *loop = ctx;
    loop->options->ops->receive(loop->options->role, from, frame);
}

static void wait_for_news(struct loop *loop, uint64_t wakeups, uint64_t now_us)
{
    const struct nk_run_options *options = loop->options;
    const struct nk_loop_source *jobs = &options->jobs;
    int timeout_ms = env_zmq_pending(options->zmq) ? 0 : sleep_ms(loop, now_us);
    bool asleep = timeout_ms > 0 && jobs->ops->sleep(jobs->ctx, wakeups);
    unsigned wakes = env_zmq_wait(options->zmq, asleep ? timeout_ms : 0);
    if (asleep) {
        jobs->ops->awake(jobs->ctx, (wakes & ENV_ZMQ_WAKE_JOBS) != 0);
    }
    if (loop->loaded) {
        (void)sched_yield();
    }
    uint64_t wanted_us = now_us + (asleep ? (uint64_t)timeout_ms * NK_US_PER_MS : 0);
    uint64_t woken_us = nk_mono_us(&options->clock);
    loop->woken_us = woken_us;
    loop->late_us = woken_us > wanted_us ? woken_us - wanted_us : 0;
    if ((wakes & ENV_ZMQ_WAKE_UDP) != 0) {
        loop->next_tick_us = 0;
    }
    if ((wakes & ENV_ZMQ_WAKE_STOP) != 0) {
        empty_signals(options->stop_fd);
        if (loop->leave_us == UINT64_MAX) {
            leave(loop, woken_us);
        }
    }
    if (!loop->stopping && woken_us >= loop->leave_us) {
        begin_stop(loop);
    }
}

/* Rounded up: a millisecond late costs less than turns that find nothing due yet. */
static int sleep_ms(const struct loop *loop, uint64_t now_us)
{
    uint64_t until_us = nk_min_u64(loop->next_tick_us, now_us + SLEEP_US_MAX);
    until_us = loop->stopping ? until_us : nk_min_u64(until_us, loop->leave_us);
    if (until_us <= now_us) {
        return 0;
    }
    return (int)((until_us - now_us + NK_US_PER_MS - 1) / NK_US_PER_MS);
}

/* Clients and load balancers go on sending requests until they have noticed that this process
 * leaves. */
static void leave(struct loop *loop, uint64_t now_us)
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
    loop->leave_us = now_us + delay_us;
    if (delay_us > 0) {
        loop->next_tick_us = 0;
        nk_health_leave(options->health);
        nk_log_info(&options->log, options->ops->name, "not ready any more, and serving until then",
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

/* Further signals change nothing: Ctrl-C reaches every process of a terminal, and then the
 * supervisor says the same once more. */
static void empty_signals(int fd)
{
    struct signalfd_siginfo signal;
    while (read(fd, &signal, sizeof signal) == (ssize_t)sizeof signal) {
    }
}
