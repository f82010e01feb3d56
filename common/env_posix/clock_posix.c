/* Reads the system clocks. Both calls go through the vDSO and take about 25 ns.
 *
 * The monotonic clock is CLOCK_BOOTTIME, because leases and TTLs must also expire while the machine
 * is suspended. */

#include "env_posix.h"

#include <time.h>

#include "common/base/assert.h"
#include "common/base/units.h"

static uint64_t mono_us(void *)
{
    struct timespec now;
    int failed = clock_gettime(CLOCK_BOOTTIME, &now);
    NK_ASSERT(failed == 0);
    return (uint64_t)now.tv_sec * NK_US_PER_SEC + (uint64_t)now.tv_nsec / 1000;
}

static uint64_t wall_ms(void *)
{
    struct timespec now;
    int failed = clock_gettime(CLOCK_REALTIME, &now);
    NK_ASSERT(failed == 0);

    /* A time before 1970 would wrap around to the distant future as an unsigned number. */
    if (now.tv_sec < 0) {
        return 0;
    }
    return (uint64_t)now.tv_sec * NK_MS_PER_SEC + (uint64_t)now.tv_nsec / 1000000;
}

struct nk_clock env_posix_clock(void)
{
    static const struct nk_clock_ops ops = {mono_us, wall_ms};
    return (struct nk_clock){&ops, NULL};
}
