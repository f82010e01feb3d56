#pragma once

/* The event loop's side of struct nk_worker, through which it receives completed jobs and wakeups
 * from other threads. common/env_posix/worker_posix.c implements it, and common/env_zmq/run_zmq.c
 * calls it, always on the event loop thread:
 *
 *   seen = wakeups();
 *   run_done(); tick();
 *   if (sleep(seen)) {
 *       readable = poll(fd);
 *       awake(readable);
 *   }
 *
 * A wakeup after the first line changes the count, so either sleep() returns false or `fd` becomes
 * readable. No wakeup is lost, and a wakeup costs a system call only while the loop is asleep. */

#include <stdbool.h>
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
