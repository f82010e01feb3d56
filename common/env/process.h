#pragma once

/* Resource usage of the current process. common/env_posix/process_posix.c implements this
 * interface, and the simulator does not provide it. */

#include <stdint.h>

struct nk_process_usage {
    /* User and system CPU time of all threads. */
    uint64_t cpu_us;
    uint64_t resident_bytes;
    uint64_t virtual_bytes;

    /* The start time in microseconds since the Unix epoch. */
    uint64_t start_time_us;
    uint64_t open_files;
    uint64_t open_files_max;
};

struct nk_process {
    /* Reads the current usage from /proc. Returns false on failure. May be called on any thread. */
    bool (*usage)(void *ctx, struct nk_process_usage *out_usage);
    void *ctx;
};
