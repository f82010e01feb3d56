#pragma once

/* Detects a disk that hangs: a file system that passes every call on, and knows since when the
 * oldest call under way has been running.
 *
 * A job may take as long as it has work to do; one call that takes seconds means that the disk
 * hangs.  Any thread may call; a call costs a look at the clock. */

#include "common/env/clock.h"
#include "common/env/fs.h"

struct disk_stall;

/* `inner` and `clock` are borrowed until disk_stall_close; the clock is asked on any thread. */
void disk_stall_open(const struct nk_fs *inner, const struct nk_clock *clock,
                     struct disk_stall **out_stall);
void disk_stall_close(struct disk_stall **stall); /* no call is under way */

/* The same files as those of `inner`; lives until disk_stall_close. */
const struct nk_fs *disk_stall_fs(const struct disk_stall *stall);

/* When the oldest call under way began (nk_mono_us), and its name in words; 0: there is none. */
uint64_t disk_stall_oldest_us(const struct disk_stall *stall, const char **out_call);
