/* A preloaded library that adds NK_CLOCK_SHIFT_SECONDS to the wall clock of norikv-shardhost, or
 * of the programs that NK_CLOCK_SHIFT_PROGRAM names, separated by spaces.
 *
 * The shardhost is the process that expires keys and idempotency records. The other programs keep
 * the real time, because gRPC passes wall clock deadlines to the kernel, and would spin or hang. */

#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long shift_seconds;

__attribute__((constructor)) static void initialize(void)
{
    *(void **)&real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    const char *shift = getenv("NK_CLOCK_SHIFT_SECONDS");
    const char *program = getenv("NK_CLOCK_SHIFT_PROGRAM");
    program = program != NULL ? program : "norikv-shardhost";
    if (shift != NULL && strstr(program, program_invocation_short_name) != NULL) {
        shift_seconds = strtol(shift, NULL, 10);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    /* The constructor of another library may read the clock before ours has run. */
    if (real_clock_gettime == NULL) {
        initialize();
    }
    int result = real_clock_gettime(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) {
        now->tv_sec += shift_seconds;
    }
    return result;
}
