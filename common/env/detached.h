#pragma once

/* Detached calls, for system calls that may never return, such as those on a hard NFS mount whose
 * server is down. Each call runs on its own thread, so the caller can stop waiting for it. The
 * implementation is common/env_posix/detached_posix.c.
 *
 * An environment in which no call blocks, such as the simulator, leaves `ops` NULL. A call then
 * runs to completion when it is started, and a pause takes no time.
 *
 * All functions may be called on any thread. The event loop must not wait or pause. */

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/err.h"

/* The caller owns the call. It must keep the call, and all memory that `run` uses, in place until
 * the call has finished. A process that shuts down before then exits without freeing its state. */
struct nk_detached_call {
    void (*run)(struct nk_detached_call *call);

    /* Zero at the start. The implementation sets it after `run` has returned. */
    _Atomic uint32_t finished;
};

struct nk_detached_ops {
    enum nk_err (*start)(void *ctx, struct nk_detached_call *call);
    void (*wait)(void *ctx, struct nk_detached_call *call, uint64_t timeout_us);
    void (*pause)(void *ctx, uint64_t duration_us);
};

struct nk_detached {
    const struct nk_detached_ops *ops;
    void *ctx;
};

/* Returns whether `run` has returned. If so, its writes are visible to the calling thread. */
static inline bool nk_detached_finished(const struct nk_detached_call *call)
{
    return atomic_load(&call->finished) != 0;
}

/* Starts the call. Returns NK_BUSY, without running the call, if no thread can be created. */
NK_MUST_CHECK static inline enum nk_err nk_detached_start(const struct nk_detached *detached,
                                                          struct nk_detached_call *call)
{
    if (detached->ops != NULL) {
        return detached->ops->start(detached->ctx, call);
    }
    call->run(call);
    atomic_store(&call->finished, 1);
    return NK_OK;
}

/* Waits up to `timeout_us` for a started call, and returns whether the call has finished. */
static inline bool nk_detached_wait(const struct nk_detached *detached,
                                    struct nk_detached_call *call, uint64_t timeout_us)
{
    if (!nk_detached_finished(call)) {
        detached->ops->wait(detached->ctx, call, timeout_us);
    }
    return nk_detached_finished(call);
}

/* Blocks the calling thread for `duration_us`. */
static inline void nk_detached_pause(const struct nk_detached *detached, uint64_t duration_us)
{
    if (detached->ops != NULL) {
        detached->ops->pause(detached->ctx, duration_us);
    }
}
