#pragma once

/* Runs system calls that may never return, such as calls on a hard NFS mount whose server is down.
 * Each detached call runs on its own thread, so that the caller can time out. The implementation is
 * in common/env_posix/detached_posix.c.
 *
 * Environments in which calls never block, such as the simulator, leave `ops` NULL. In that case,
 * nk_detached_start runs the call synchronously and nk_detached_pause returns immediately.
 *
 * All functions are thread-safe. The event loop thread must not call nk_detached_wait or
 * nk_detached_pause. */

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

#include "common/base/err.h"

/* The caller owns this struct. The struct and all memory that `run` uses must remain valid until
 * the call has finished. If the process shuts down while a call is still running, it must exit
 * without freeing that memory. */
struct nk_detached_call {
    void (*run)(struct nk_detached_call *call);

    /* Must initially be zero. The implementation sets it to a nonzero value after `run` has
     * returned. */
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
static inline enum nk_err nk_detached_start(const struct nk_detached *detached,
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
