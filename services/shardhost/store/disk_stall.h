#pragma once

/* Detects disk stalls by wrapping a file system and tracking the start time of the oldest call in
 * progress.
 *
 * Individual calls are timed rather than jobs, because a job may legitimately run for a long time.
 * The wrapper is thread-safe and adds one clock read to each call. */

#include "common/env/clock.h"
#include "common/env/fs.h"

struct disk_stall;

/* Creates the wrapper. `inner` and `clock` are borrowed until disk_stall_close. The clock must be
 * thread-safe. */
void disk_stall_open(const struct nk_fs *inner, const struct nk_clock *clock,
                     struct disk_stall **out_stall);

/* Frees the wrapper. No call may be in progress. */
void disk_stall_close(struct disk_stall **stall);

/* Returns the wrapped file system, which is valid until disk_stall_close. */
const struct nk_fs *disk_stall_fs(const struct disk_stall *stall);

/* Returns the start time (nk_mono_us) of the oldest call in progress and sets *out_call to its
 * description. Returns 0 if no call is in progress. */
uint64_t disk_stall_oldest_us(const struct disk_stall *stall, const char **out_call);
