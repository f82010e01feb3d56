#pragma once

/* A value in meta/shardhost that a worker writes, so that the loop does not wait for the disk.  For
 * values that the next start can do without: if a write fails, it finds the former one.
 *
 * Nothing else writes the same key meanwhile.  Loop thread. */

#include "common/env/env.h"

struct kept_value {
    const struct nk_env *env;
    const char *key;      /* borrowed for ever */
    size_t *jobs_running; /* counts the job; an ordered stop waits for it */
    struct nk_buf newest;
    struct nk_buf written; /* or being written */
    struct nk_job job;
    bool job_runs;
};

void kept_value_init(struct kept_value *value, const struct nk_env *env, const char *key,
                     size_t *jobs_running);
void kept_value_deinit(struct kept_value *value); /* its job has ended */

/* What earlier starts have kept; empty: nothing, or it cannot be read.  Borrowed until the next
 * put.  Reads the disk: before the loop starts. */
struct nk_bytes kept_value_read(struct kept_value *value);

/* What was read or put last.  Borrowed until the next put. */
struct nk_bytes kept_value_last(const struct kept_value *value);

/* Writes it, unless it is what was written last.  Of several puts in a row the last one counts. */
void kept_value_put(struct kept_value *value, struct nk_bytes bytes);
