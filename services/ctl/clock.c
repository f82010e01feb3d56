#include "services/ctl/clock.h"

#include "common/env_posix/env_posix.h"

uint64_t ctl_now_us(void)
{
    struct nk_clock clock = env_posix_clock();
    return nk_mono_us(&clock);
}
