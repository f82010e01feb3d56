#include "services/ctl/load_driver.h"

#include <sys/resource.h>

#include "common/base/units.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/loadgen/loadgen.h"

#define WAIT_US_MAX (100 * NK_US_PER_MS)

bool ctl_load_driver_step(struct ctl_load_driver *driver)
{
    struct loadgen *generator = driver->generator;
    if (ctl_is_interrupted()) {
        loadgen_stop(generator);
    }
    uint64_t now_us = ctl_now_us();
    for (const struct loadgen_call *call; (call = loadgen_next_call(generator, now_us)) != NULL;) {
        nk_buf_clear(&driver->codec->request);
        const char *path = driver->protocol->encode(driver->codec, call);
        client_pool_send(driver->pool, path, nk_buf_bytes(&driver->codec->request), call);
        now_us = ctl_now_us();
    }
    if (loadgen_phase(generator) == LOADGEN_FINISHED) {
        return false;
    }
    uint64_t wait_us = nk_min_u64(loadgen_wakeup_us(generator) - now_us, WAIT_US_MAX);
    struct client_completion completion;
    if (client_pool_receive(driver->pool, wait_us, &completion)) {
        now_us = ctl_now_us();
        struct loadgen_response response = {.status = completion.status,
                                            .message = completion.payload};
        if (completion.status == 0) {
            response = driver->protocol->decode(completion.tag, completion.payload);
        }
        loadgen_complete_call(generator, completion.tag, &response, now_us);
    }
    return true;
}

uint64_t ctl_cpu_time_us(void)
{
    struct rusage usage;
    (void)getrusage(RUSAGE_SELF, &usage);
    return (uint64_t)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * NK_US_PER_SEC +
           (uint64_t)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec);
}
