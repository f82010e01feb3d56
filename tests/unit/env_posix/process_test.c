#include <criterion/criterion.h>

#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

TestSuite(env_posix_process, .timeout = 20);

Test(env_posix_process, reports_resource_usage)
{
    struct env_posix_process posix;
    env_posix_process_init(&posix);
    struct nk_process process = env_posix_process(&posix);
    struct nk_process_usage before;
    struct nk_process_usage after;
    cr_assert(process.usage(process.ctx, &before));
    int fd = open("/dev/null", O_RDONLY);
    cr_assert_geq(fd, 0);
    cr_assert(process.usage(process.ctx, &after));
    cr_expect_eq(after.open_files, before.open_files + 1);
    (void)close(fd);

    cr_expect_gt(before.open_files_max, before.open_files);
    cr_expect_gt(before.resident_bytes, 64 * NK_KIB);
    cr_expect_gt(before.virtual_bytes, before.resident_bytes);
    cr_expect_geq(after.cpu_us, before.cpu_us);
    cr_expect_eq(after.start_time_us, before.start_time_us);

    struct nk_clock clock = env_posix_clock();
    uint64_t now_us = nk_wall_ms(&clock) * NK_US_PER_MS;
    cr_expect_leq(before.start_time_us, now_us + NK_US_PER_SEC);
    cr_expect_gt(before.start_time_us, now_us - 60 * NK_US_PER_SEC);
}

Test(env_posix_process, cpu_time_is_counted)
{
    struct env_posix_process posix;
    env_posix_process_init(&posix);
    struct nk_process process = env_posix_process(&posix);
    struct nk_process_usage first;
    struct nk_process_usage now;
    cr_assert(process.usage(process.ctx, &first));

    /* CPU time advances in ticks of 10 ms. The suite's timeout catches a value that never
     * changes. */
    do {
        cr_assert(process.usage(process.ctx, &now));
    } while (now.cpu_us == first.cpu_us);
    cr_expect_gt(now.cpu_us, first.cpu_us);
}

Test(env_posix_process, raises_file_limit_to_hard_limit)
{
    struct rlimit before;
    cr_assert_eq(getrlimit(RLIMIT_NOFILE, &before), 0);
    struct rlimit low = {64, before.rlim_max};
    cr_assert_eq(setrlimit(RLIMIT_NOFILE, &low), 0);
    cr_expect_eq(env_posix_raise_file_limit(), before.rlim_max);
    struct rlimit after;
    cr_assert_eq(getrlimit(RLIMIT_NOFILE, &after), 0);
    cr_expect_eq(after.rlim_cur, before.rlim_max);
    cr_expect_eq(after.rlim_max, before.rlim_max);
    cr_expect_eq(env_posix_raise_file_limit(), before.rlim_max, "the call must be idempotent");
}

Test(env_posix_process, seeds_differ)
{
    uint64_t first = env_posix_random_seed();
    uint64_t second = env_posix_random_seed();
    cr_expect_neq(first, 0);

    /* The chance of a spurious failure is 2^-64. */
    cr_expect_neq(first, second);
}

Test(env_posix_process, monotonic_clock_advances)
{
    struct nk_clock clock = env_posix_clock();
    uint64_t start = nk_mono_us(&clock);
    uint64_t last = start;
    while (last == start) {
        uint64_t now = nk_mono_us(&clock);
        cr_assert_geq(now, last);
        last = now;
    }
    cr_expect_gt(nk_wall_ms(&clock), UINT64_C(1700000000000));
}

static bool is_readable(int fd)
{
    struct pollfd wait = {.fd = fd, .events = POLLIN};
    return poll(&wait, 1, 0) == 1;
}

Test(env_posix_process, delivers_stop_signals_to_descriptor)
{
    int fd = -1;
    cr_assert_eq(env_posix_stop_fd(&fd), NK_OK);
    cr_expect(!is_readable(fd));
    cr_assert_eq(raise(SIGTERM), 0);
    cr_expect(is_readable(fd));
    cr_assert_eq(raise(SIGINT), 0);
    cr_assert_eq(raise(SIGHUP), 0);
    cr_assert_eq(raise(SIGPIPE), 0);
    char signals[512];
    cr_expect_eq(read(fd, signals, sizeof signals), 3 * 128);
    cr_expect(!is_readable(fd));
    (void)close(fd);
}

static void disable_signal(int signal_number, bool ignore)
{
    sigset_t set;
    (void)sigemptyset(&set);
    (void)sigaddset(&set, signal_number);
    if (ignore) {
        cr_assert_neq(signal(signal_number, SIG_IGN), SIG_ERR);
    } else {
        cr_assert_eq(sigprocmask(SIG_BLOCK, &set, NULL), 0);
    }
}

Test(env_posix_process, ignored_signals_stay_ignored)
{
    static const struct {
        int signal_number;

        /* If false, the signal is blocked instead. */
        bool ignored;
        bool stops;
    } cases[] = {
        {SIGHUP, true, false},  {SIGINT, true, false}, {SIGTERM, true, false},
        {SIGHUP, false, false}, {SIGINT, false, true}, {SIGTERM, false, true},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        pid_t child = fork();
        cr_assert_geq(child, 0);
        if (child == 0) {
            int fd = -1;
            disable_signal(cases[i].signal_number, cases[i].ignored);
            bool passed = env_posix_stop_fd(&fd) == NK_OK && raise(cases[i].signal_number) == 0 &&
                          is_readable(fd) == cases[i].stops;
            _exit(passed ? 0 : 1);
        }
        int status = -1;
        cr_assert_eq(waitpid(child, &status, 0), child);
        cr_expect_eq(status, 0, "case %zu", i);
    }
}

Test(env_posix_process, reopens_closed_standard_descriptors)
{
    pid_t child = fork();
    cr_assert_geq(child, 0);
    if (child == 0) {
        (void)close(STDIN_FILENO);
        (void)close(STDERR_FILENO);
        env_posix_standard_fds();
        int next = open("/dev/null", O_RDONLY);
        _exit(next > STDERR_FILENO && write(STDERR_FILENO, "x", 1) == 1 ? 0 : 1);
    }
    int status = -1;
    cr_assert_eq(waitpid(child, &status, 0), child);
    cr_expect_eq(status, 0);
}

Test(env_posix_process, exits_when_pipe_is_closed)
{
    int fds[2];
    cr_assert_eq(pipe(fds), 0);
    pid_t child = fork();
    cr_assert_geq(child, 0);
    if (child == 0) {
        (void)close(fds[1]);
        env_posix_exit_on_eof(fds[0]);
        for (;;) {
            (void)pause();
        }
    }
    int status = -1;
    (void)close(fds[0]);
    (void)close(fds[1]);
    cr_assert_eq(waitpid(child, &status, 0), child);
    cr_expect(WIFSIGNALED(status));
}

Test(env_posix_process, core_count_follows_affinity_mask)
{
    cpu_set_t one;
    CPU_ZERO(&one);
    CPU_SET(sched_getcpu(), &one);
    cr_assert_eq(sched_setaffinity(0, sizeof one, &one), 0);
    cr_expect_eq(env_posix_cpu_count(), 1);
}
