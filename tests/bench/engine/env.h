#pragma once

/* The POSIX environment of a benchmarked engine. It consists of one directory, the same number of
 * worker threads as a node, and a way to sleep until a job completes. */

#include "common/env_posix/env_posix.h"

struct engine_env {
    struct env_posix_fs *posix_fs;
    struct env_posix_worker *posix_worker;
    struct nk_clock clock;
    struct nk_fs fs;
    struct nk_worker worker;
    struct nk_loop_source source;

    /* The wakeup count that the last event loop iteration observed. */
    uint64_t wakeups;
};

/* Opens the environment, creating `directory` if necessary. To close it, the caller closes
 * posix_worker, which waits for running jobs, and then posix_fs. */
void engine_env_open(struct engine_env *env, const char *directory);

/* Waits up to `us` microseconds for a new wakeup. UINT64_MAX waits indefinitely. */
void engine_env_sleep(const struct engine_env *env, uint64_t us);
