#pragma once

/* Caches one metadata key, and persists its changes in the background with an nk_meta_writer.
 *
 * Use it only for values whose latest version is not required after a restart, because a failed
 * write is ignored and leaves the previous value on disk. Nothing else may write the same key while
 * a write is running. All functions run on the event loop thread. */

#include "common/service/meta_writer.h"
#include "services/shardhost/store/job_counter.h"

struct meta_value {
    const struct nk_env *env;
    const char *key;
    struct job_counter *jobs;
    struct nk_meta_writer writer;

    /* The value of the most recent put. */
    struct nk_buf newest;

    /* The value that was most recently read or handed to the writer. */
    struct nk_buf written;
};

/* Initializes an empty value. `key` must outlive it. A running write is counted in `jobs`,
 * so that a graceful shutdown waits for it. */
void meta_value_init(struct meta_value *value, const struct nk_env *env, const char *key,
                     struct job_counter *jobs);

/* Frees the value. No write may be running. */
void meta_value_deinit(struct meta_value *value);

/* Reads the stored value, which is empty if it is missing or unreadable. The result is valid until
 * the next put. This blocks on the disk, so call it only during startup. */
struct nk_bytes meta_value_read(struct meta_value *value);

/* Returns the value that was most recently read or put. It is valid until the next put. */
struct nk_bytes meta_value_last(const struct meta_value *value);

/* Sets the value, and starts writing it if it has changed. */
void meta_value_put(struct meta_value *value, struct nk_bytes bytes);

/* Returns whether a write is running. */
static inline bool meta_value_is_writing(const struct meta_value *value)
{
    return nk_meta_writer_busy(&value->writer);
}
