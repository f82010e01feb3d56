
#include <criterion/criterion.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "common/env_posix/env_posix.h"

TestSuite(env_posix_clock, .timeout = 10);

/* Overrides the wall clock unless it is NULL. */
static const struct timespec *set_wall;

/* Replaces the libc function, because Linux does not allow setting the clock to a time before
 * 1970. */
int clock_gettime(clockid_t clock, struct timespec *out_now)
{
    if (clock == CLOCK_REALTIME && set_wall != NULL) {
        *out_now = *set_wall;
        return 0;
    }
    return (int)syscall(SYS_clock_gettime, clock, out_now);
}

Test(env_posix_clock, clamps_time_before_1970_to_zero)
{
    static const struct timespec early = {.tv_sec = -4379, .tv_nsec = 5000000};
    static const struct timespec first = {.tv_sec = 1, .tv_nsec = 5000000};
    const struct nk_clock clock = env_posix_clock();
    set_wall = &early;
    uint64_t early_ms = nk_wall_ms(&clock);
    set_wall = &first;
    uint64_t first_ms = nk_wall_ms(&clock);
    set_wall = NULL;
    cr_expect_eq(early_ms, 0);
    cr_expect_eq(first_ms, 1005);
}
