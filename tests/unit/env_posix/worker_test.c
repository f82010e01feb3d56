/* Concurrent submission is tested in tests/stress/worker_stress.c. */

#include <criterion/criterion.h>

#include <poll.h>
#include <pthread.h>
#include <sys/resource.h>
#include <unistd.h>

#include "common/base/limits.h"
#include "common/base/units.h"

#include "temp_dir.h"

TestSuite(env_posix_worker, .timeout = 20);

static const struct env_posix_worker_options two_threads = {.read_threads = 2,
                                                            .background_threads = 1};

struct fixture {
    struct env_posix_worker *posix;
    struct nk_worker worker;
    struct nk_loop_source source;
};

static void fixture_open(struct fixture *fixture)
{
    struct reason reason;
    cr_assert_eq(env_posix_worker_open(&two_threads, &fixture->posix, reason_init(&reason)), NK_OK);
    fixture->worker = env_posix_worker(fixture->posix);
    fixture->source = env_posix_loop_source(fixture->posix);
}

/* Waits, as the event loop does, until `count` jobs have completed. */
static void fixture_wait(struct fixture *fixture, size_t count)
{
    size_t done = 0;
    while (done < count) {
        uint64_t seen = fixture->source.ops->wakeups(fixture->source.ctx);
        size_t now = fixture->source.ops->run_done(fixture->source.ctx);
        done += now;
        if (now == 0 && fixture->source.ops->sleep(fixture->source.ctx, seen)) {
            struct pollfd wait = {.fd = fixture->source.fd, .events = POLLIN};
            int ready = poll(&wait, 1, -1);
            fixture->source.ops->awake(fixture->source.ctx, ready > 0);
        }
    }
    cr_expect_eq(done, count);
}

struct task {
    struct nk_job job;
    pthread_t ran_on;
    pthread_t done_on;
    int ran_nice;

    /* If this is a valid descriptor, the job blocks until it can read a byte from it. */
    int wait_fd;
    size_t *order;

    /* The job's position in the execution order. */
    size_t ran_as;
    size_t done_count;
};

static void task_run(struct nk_job *job)
{
    struct task *task = NK_CONTAINER_OF(job, struct task, job);
    char byte;
    if (task->wait_fd >= 0 && read(task->wait_fd, &byte, 1) != 1) {
        return;
    }
    task->ran_on = pthread_self();
    task->ran_nice = getpriority(PRIO_PROCESS, (id_t)gettid());
    if (task->order != NULL) {
        task->ran_as = (*task->order)++;
    }
}

static void task_done(struct nk_job *job)
{
    struct task *task = NK_CONTAINER_OF(job, struct task, job);
    task->done_on = pthread_self();
    task->done_count++;
}

static struct task task_of(int wait_fd, size_t *order)
{
    return (struct task){
        .job = {.run = task_run, .done = task_done}, .wait_fd = wait_fd, .order = order};
}

Test(env_posix_worker, runs_job_on_worker_and_done_on_loop)
{
    struct fixture fixture;
    fixture_open(&fixture);
    for (enum nk_lane lane = NK_LANE_LOG; lane < NK_LANE_COUNT; lane++) {
        struct task task = task_of(-1, NULL);
        cr_assert_eq(nk_worker_submit(&fixture.worker, lane, &task.job), NK_OK);
        fixture_wait(&fixture, 1);
        cr_expect(!pthread_equal(task.ran_on, pthread_self()), "lane %d", (int)lane);
        cr_expect(pthread_equal(task.done_on, pthread_self()), "lane %d", (int)lane);
        cr_expect_eq(task.done_count, 1);
    }
    env_posix_worker_close(&fixture.posix);
    cr_expect_null(fixture.posix);
    env_posix_worker_close(&fixture.posix);
}

Test(env_posix_worker, background_and_scan_lanes_have_lower_priority)
{
    struct fixture fixture;
    fixture_open(&fixture);
    int own = getpriority(PRIO_PROCESS, (id_t)gettid());
    for (enum nk_lane lane = NK_LANE_LOG; lane < NK_LANE_COUNT; lane++) {
        struct task task = task_of(-1, NULL);
        cr_assert_eq(nk_worker_submit(&fixture.worker, lane, &task.job), NK_OK);
        fixture_wait(&fixture, 1);
        bool is_urgent = lane == NK_LANE_LOG || lane == NK_LANE_READ;
        int expected = is_urgent ? own : own < 9 ? own + 10 : 19;
        cr_expect_eq(task.ran_nice, expected, "lane %d: %d", (int)lane, task.ran_nice);
    }
    env_posix_worker_close(&fixture.posix);
}

Test(env_posix_worker, log_lane_preserves_order)
{
    enum { COUNT = 500 };
    static struct task tasks[COUNT];
    struct fixture fixture;
    fixture_open(&fixture);

    /* The counter needs no lock because the lane has a single thread. */
    size_t order = 0;
    for (size_t i = 0; i < COUNT; i++) {
        tasks[i] = task_of(-1, &order);
        cr_assert_eq(nk_worker_submit(&fixture.worker, NK_LANE_LOG, &tasks[i].job), NK_OK);
    }
    fixture_wait(&fixture, COUNT);
    for (size_t i = 0; i < COUNT; i++) {
        cr_expect_eq(tasks[i].ran_as, i);
    }
    env_posix_worker_close(&fixture.posix);
}

Test(env_posix_worker, full_lane_does_not_block_other_lanes)
{
    static struct task tasks[NK_WORKER_JOBS_MAX + 1];
    int gate[2];
    cr_assert_eq(pipe(gate), 0);
    struct fixture fixture;
    fixture_open(&fixture);
    struct task blocker = task_of(gate[0], NULL);
    cr_assert_eq(nk_worker_submit(&fixture.worker, NK_LANE_BACKGROUND, &blocker.job), NK_OK);
    size_t taken = 0;
    enum nk_err err = NK_OK;
    while (err == NK_OK) {
        cr_assert_leq(taken, NK_WORKER_JOBS_MAX);
        tasks[taken] = task_of(-1, NULL);
        err = nk_worker_submit(&fixture.worker, NK_LANE_BACKGROUND, &tasks[taken].job);
        taken += err == NK_OK;
    }
    cr_expect_eq(err, NK_BUSY);
    /* The worker may or may not have dequeued the blocking job yet. */
    cr_expect_geq(taken, NK_WORKER_JOBS_MAX - 1);

    struct task other = task_of(-1, NULL);
    cr_assert_eq(nk_worker_submit(&fixture.worker, NK_LANE_READ, &other.job), NK_OK);
    fixture_wait(&fixture, 1);
    cr_expect_eq(other.done_count, 1);

    cr_assert_eq(write(gate[1], "x", 1), 1);
    fixture_wait(&fixture, taken + 1);
    env_posix_worker_close(&fixture.posix);
    (void)close(gate[0]);
    (void)close(gate[1]);
}

Test(env_posix_worker, finish_drains_and_rejects_new_jobs)
{
    enum { COUNT = 100 };
    static struct task tasks[COUNT];
    struct fixture fixture;
    fixture_open(&fixture);
    for (size_t i = 0; i < COUNT; i++) {
        tasks[i] = task_of(-1, NULL);
        cr_assert_eq(nk_worker_submit(&fixture.worker, i % NK_LANE_COUNT, &tasks[i].job), NK_OK);
    }
    cr_expect(fixture.source.ops->finish(fixture.source.ctx, -1));
    for (size_t i = 0; i < COUNT; i++) {
        cr_expect_eq(tasks[i].done_count, 1);
    }
    struct task late = task_of(-1, NULL);
    cr_expect_eq(nk_worker_submit(&fixture.worker, NK_LANE_READ, &late.job), NK_BUSY);
    env_posix_worker_close(&fixture.posix);
    cr_expect_eq(late.done_count, 0);
}

/* A hung disk must not prevent the process from exiting. */
Test(env_posix_worker, finish_times_out_on_hung_job)
{
    int gate[2];
    cr_assert_eq(pipe(gate), 0);
    struct fixture fixture;
    fixture_open(&fixture);
    struct task blocker = task_of(gate[0], NULL);
    cr_assert_eq(nk_worker_submit(&fixture.worker, NK_LANE_LOG, &blocker.job), NK_OK);
    cr_expect(!fixture.source.ops->finish(fixture.source.ctx, 1));
    cr_expect_eq(blocker.done_count, 0);
    cr_assert_eq(write(gate[1], "x", 1), 1);
    cr_expect(fixture.source.ops->finish(fixture.source.ctx, -1));
    cr_expect_eq(blocker.done_count, 1);
    env_posix_worker_close(&fixture.posix);
    (void)close(gate[0]);
    (void)close(gate[1]);
}

static bool is_readable(int fd)
{
    struct pollfd wait = {.fd = fd, .events = POLLIN};
    return poll(&wait, 1, 0) == 1;
}

Test(env_posix_worker, wakeup_prevents_or_interrupts_sleep)
{
    struct fixture fixture;
    fixture_open(&fixture);
    const struct nk_loop_source *source = &fixture.source;

    uint64_t seen = source->ops->wakeups(source->ctx);
    nk_worker_wake(&fixture.worker);
    cr_expect(!source->ops->sleep(source->ctx, seen));
    cr_expect(!is_readable(source->fd), "the eventfd must not be written while the loop is awake");

    seen = source->ops->wakeups(source->ctx);
    cr_assert(source->ops->sleep(source->ctx, seen));
    cr_expect(!is_readable(source->fd));
    nk_worker_wake(&fixture.worker);
    nk_worker_wake(&fixture.worker);
    cr_expect(is_readable(source->fd));
    source->ops->awake(source->ctx, true);
    cr_expect(!is_readable(source->fd));
    cr_expect_neq(source->ops->wakeups(source->ctx), seen);

    seen = source->ops->wakeups(source->ctx);
    cr_assert(source->ops->sleep(source->ctx, seen));

    /* Simulate a poll timeout. */
    source->ops->awake(source->ctx, false);
    cr_expect_eq(source->ops->wakeups(source->ctx), seen);
    env_posix_worker_close(&fixture.posix);
}
