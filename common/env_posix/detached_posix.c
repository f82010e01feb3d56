/* Runs each detached call on a new thread. The thread inherits the priority and the signal mask of
 * the thread that starts the call. */

#include "env_posix.h"

#include <linux/futex.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "common/base/units.h"

#define DRAIN_INTERVAL_MS 10

/* The number of unfinished calls in this process. */
static _Atomic size_t running_count;

static struct timespec to_timespec(uint64_t duration_us)
{
    return (struct timespec){.tv_sec = (time_t)(duration_us / NK_US_PER_SEC),
                             .tv_nsec = (long)(duration_us % NK_US_PER_SEC) * 1000};
}

static void *run_detached_call(void *argument)
{
    struct nk_detached_call *call = argument;
    _Atomic uint32_t *finished = &call->finished;
    call->run(call);

    /* The owner may free the call as soon as the flag is set. FUTEX_WAKE does not access the
     * memory, and futex users must tolerate spurious wakeups. */
    atomic_store(finished, 1);
    (void)syscall(SYS_futex, finished, FUTEX_WAKE_PRIVATE, 1, NULL, NULL, 0);
    atomic_fetch_sub(&running_count, 1);
    return NULL;
}

static enum nk_err start_detached_call(void *, struct nk_detached_call *call)
{
    pthread_t thread;
    atomic_fetch_add(&running_count, 1);
    if (pthread_create(&thread, NULL, run_detached_call, call) != 0) {
        atomic_fetch_sub(&running_count, 1);
        return NK_BUSY;
    }
    (void)pthread_detach(thread);
    return NK_OK;
}

static void wait_for_detached_call(void *, struct nk_detached_call *call, uint64_t timeout_us)
{
    struct timespec timeout = to_timespec(timeout_us);
    (void)syscall(SYS_futex, &call->finished, FUTEX_WAIT_PRIVATE, 0, &timeout, NULL, 0);
}

static void pause_thread(void *, uint64_t duration_us)
{
    struct timespec duration = to_timespec(duration_us);
    (void)nanosleep(&duration, NULL);
}

struct nk_detached env_posix_detached(void)
{
    static const struct nk_detached_ops ops = {start_detached_call, wait_for_detached_call,
                                               pause_thread};
    return (struct nk_detached){.ops = &ops};
}

size_t env_posix_detached_drain(uint64_t timeout_ms)
{
    for (uint64_t waited_ms = 0; waited_ms < timeout_ms && atomic_load(&running_count) > 0;
         waited_ms += DRAIN_INTERVAL_MS) {
        pause_thread(NULL, DRAIN_INTERVAL_MS * NK_US_PER_MS);
    }
    return atomic_load(&running_count);
}
