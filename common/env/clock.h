#pragma once

/* The clock interface, implemented by common/env_posix/clock_posix.c and by the simulator. All
 * functions are thread-safe. */

#include <stdint.h>

struct nk_clock_ops {
    /* Returns monotonic time in microseconds since an arbitrary starting point. The clock keeps
     * running while the machine is suspended, but poll timeouts do not. Work that becomes due
     * during a suspend therefore runs when the event loop next wakes up. */
    uint64_t (*mono_us)(void *ctx);

    /* Returns milliseconds since the Unix epoch, or 0 if the clock is set before 1970. The value
     * can jump in either direction. Use it for timestamps that leave the process, never for
     * timeouts. */
    uint64_t (*wall_ms)(void *ctx);
};

struct nk_clock {
    const struct nk_clock_ops *ops;
    void *ctx;
};

static inline uint64_t nk_mono_us(const struct nk_clock *clock)
{
    return clock->ops->mono_us(clock->ctx);
}

static inline uint64_t nk_wall_ms(const struct nk_clock *clock)
{
    return clock->ops->wall_ms(clock->ctx);
}
