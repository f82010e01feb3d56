#pragma once

/* Time.  Implementations: common/env_posix/clock_posix.c, tests/sim/env/process.c.  Any thread. */

#include <stdint.h>

struct nk_clock_ops {
    /* Microseconds since some fixed moment of this process; never goes back.  Goes on while the
     * machine is suspended, which the timeouts of poll and the like do not: after a suspend
     * everything that has become due meanwhile is done when the loop next wakes up. */
    uint64_t (*mono_us)(void *ctx);

    /* Milliseconds since 1970-01-01 UTC, 0 if the clock shows an earlier time; may jump either way.
     * Only for stamps that leave the process (epochs, logs, commands), never for timeouts. */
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
