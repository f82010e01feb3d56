#include "services/ctl/client/clock.h"

#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

uint64_t ctl_now_us(void)
{
    struct nk_clock clock = env_posix_clock();
    return nk_mono_us(&clock);
}

uint64_t ctl_remaining_ms(uint64_t deadline_us)
{
    return (deadline_us - nk_min_u64(ctl_now_us(), deadline_us)) / NK_US_PER_MS + 1;
}
