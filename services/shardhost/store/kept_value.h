#pragma once

/* Writes a value in meta/shardhost on a worker, so that the event loop does not block on the disk.
 * Use it only for best-effort state, because a failed write leaves the previous value in place.
 *
 * No other code may write the same key. All functions must be called on the event loop thread. */

#include "common/env/env.h"

struct kept_value {
    const struct nk_env *env;

    /* Must outlive this struct. */
    const char *key;

    /* The host's job count, which includes `job`. A graceful shutdown waits for it to reach
     * zero. */
    size_t *jobs_running;
    struct nk_buf newest;

    /* The value that was last written or is being written. */
    struct nk_buf written;
    struct nk_job job;
    bool job_runs;
};

void kept_value_init(struct kept_value *value, const struct nk_env *env, const char *key,
                     size_t *jobs_running);

/* Frees the buffers. The job must not be running. */
void kept_value_deinit(struct kept_value *value);

/* Returns the stored value, which is empty if it is missing or unreadable. The result is valid
 * until the next put. Blocks on the disk, so call it before the event loop starts. */
struct nk_bytes kept_value_read(struct kept_value *value);

/* Returns the value that was last read or put. The result is valid until the next put. */
struct nk_bytes kept_value_last(const struct kept_value *value);

/* Writes the value in the background if it has changed. Consecutive puts may be coalesced, and the
 * last one wins. */
void kept_value_put(struct kept_value *value, struct nk_bytes bytes);
