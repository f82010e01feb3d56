#pragma once

/* The interface through which the event loop receives completed jobs and wakeups from struct
 * nk_worker. It is implemented by common/env_posix/worker_posix.c. common/env_zmq/run_zmq.c calls
 * it on the event loop thread as follows:
 *
 *   seen = wakeups();
 *   run_done(); tick();
 *   if (sleep(seen)) {
 *       readable = poll(fd);
 *       awake(readable);
 *   }
 *
 * Any wakeup after the call to wakeups() changes the count, so either sleep() returns false or `fd`
 * becomes readable. Wakeups are therefore never lost, and they require a system call only while the
 * loop is asleep. */

#include <stddef.h>
#include <stdint.h>

struct nk_loop_source_ops {
    /* Returns a value that changes with every wakeup. */
    uint64_t (*wakeups)(void *ctx);

    /* Calls done() for every completed job, and returns the number of jobs. */
    size_t (*run_done)(void *ctx);
    bool (*sleep)(void *ctx, uint64_t seen);

    /* Must follow every sleep() that returned true. `readable` is the result of polling `fd`. */
    void (*awake)(void *ctx, bool readable);

    /* Stops accepting jobs, waits for the submitted jobs and calls their done() callbacks. A
     * negative `timeout_ms` means no timeout. Returns false on a timeout, in which case jobs are
     * still running and the memory that they use must not be freed. */
    bool (*finish)(void *ctx, int timeout_ms);
};

struct nk_loop_source {
    const struct nk_loop_source_ops *ops;
    void *ctx;
    int fd;
};
