#pragma once

/* An in-memory file system that provides exactly the durability that common/env/fs.h guarantees.
 *
 * A crash preserves all synced data and a random subset of the unsynced changes. The subset is
 * empty, complete, a prefix, everything except one contiguous run, or chosen independently for each
 * 512-byte sector and each directory entry. An unsynced file length ends up anywhere between the
 * old and the new length. Sector overwrites and renames are atomic.
 *
 * The model makes three additional assumptions. Losing a directory loses everything below it.
 * Syncing either directory of a cross-directory rename makes the rename durable, together with all
 * earlier changes in both directories. If a sector is written several times between syncs, the
 * intermediate contents never survive.
 *
 * The same calls and seeds produce the same results. The module is not thread-safe. */

#include "common/base/buf.h"
#include "common/base/prng.h"
#include "common/env/fs.h"

struct sim_fs;

/* Returns an empty file system. The seed determines the partial effects of failed operations. */
struct sim_fs *sim_fs_new(uint64_t seed);

/* Frees the file system and sets *fs to NULL. All files must be closed. Does nothing if *fs is
 * NULL. */
void sim_fs_free(struct sim_fs **fs);

/* Returns a new file system with the current contents of `fs`, all of them durable, like a snapshot
 * of a virtual machine. The caller frees it with sim_fs_free. */
struct sim_fs *sim_fs_copy(const struct sim_fs *fs, uint64_t seed);

/* Returns the file system interface, which is valid until sim_fs_free. */
struct nk_fs sim_fs_handle(struct sim_fs *fs);

/* Simulates a power loss and a reboot. Open files become invalid and can only be closed. Scheduled
 * faults are canceled. */
void sim_fs_crash(struct sim_fs *fs, struct nk_prng *prng);

/* Simulates a process crash. No data is lost, but unsynced data remains unsynced. Open files become
 * invalid, and scheduled faults are canceled. */
void sim_fs_kill(struct sim_fs *fs);

/* ---- Fault injection ---- */

/* Returns the number of operations so far. Every interface call except close is an operation. */
uint64_t sim_fs_operations(const struct sim_fs *fs);

/* Makes the n-th operation from now fail with `err`, where n is `operation`. Passing 0 cancels the
 * fault.
 *
 * After NK_IO, any part of the operation may have taken effect, and data that a failed sync did not
 * write is not made durable by later syncs. NK_NO_SPACE affects only operations that allocate
 * space, and NK_BUSY only those that need a file descriptor (open, list and sync_dir). Any other
 * operation succeeds and consumes the fault. */
void sim_fs_fail_at(struct sim_fs *fs, uint64_t operation, enum nk_err err);

/* Makes every operation that needs a file descriptor fail with NK_BUSY. This models exhaustion by
 * other processes, so it persists across sim_fs_kill and sim_fs_crash. */
void sim_fs_exhaust_descriptors(struct sim_fs *fs, bool exhausted);
bool sim_fs_descriptors_exhausted(const struct sim_fs *fs);

/* Lets `operations` more operations succeed and fails all later ones with NK_IO, until sim_fs_crash
 * or sim_fs_kill is called. Unless `operations` is 0, the first failing operation is interrupted,
 * so any part of it may take effect. */
void sim_fs_cut_power_after(struct sim_fs *fs, uint64_t operations);

/* Returns whether an operation has failed since the power was cut. */
bool sim_fs_power_cut_reached(const struct sim_fs *fs);

/* Return the number of operations that have failed with NK_IO and NK_NO_SPACE, respectively. */
uint64_t sim_fs_io_faults(const struct sim_fs *fs);
uint64_t sim_fs_space_faults(const struct sim_fs *fs);

/* Returns the number of open files. */
size_t sim_fs_open_files(const struct sim_fs *fs);

/* Returns the total size of all files in bytes. */
uint64_t sim_fs_used_bytes(const struct sim_fs *fs);

/* Returns the lowest free space since the previous call, or UINT64_MAX if the disk has no limit. */
uint64_t sim_fs_take_free_bytes_min(struct sim_fs *fs);

/* Limits the total size of all files. The default, UINT64_MAX, means no limit. */
void sim_fs_limit_space(struct sim_fs *fs, uint64_t bytes);

/* Adds space that other users of a limited disk occupy to the capacity that it reports. */
void sim_fs_set_foreign_bytes(struct sim_fs *fs, uint64_t bytes);

/* Lowers a space limit by `bytes`, by adding foreign data. */
void sim_fs_take_space(struct sim_fs *fs, uint64_t bytes);

/* Raises a space limit by `bytes`, by deleting foreign data if possible. */
void sim_fs_add_space(struct sim_fs *fs, uint64_t bytes);

/* ---- Direct access ---- */

/* The following functions bypass fault injection and do not count as operations. A file that is
 * read, listed, removed or modified must exist. */
bool sim_fs_exists(const struct sim_fs *fs, const char *name);
void sim_fs_read(const struct sim_fs *fs, const char *name, struct nk_buf *out_contents);

/* Returns the names in `directory` in bytewise order, each followed by a newline. */
void sim_fs_list(const struct sim_fs *fs, const char *directory, struct nk_buf *out_names);

/* Durably creates a file with the given contents, including any missing parent directories. */
void sim_fs_put(struct sim_fs *fs, const char *name, struct nk_bytes contents);

/* Durably removes a file or a directory tree. */
void sim_fs_remove(struct sim_fs *fs, const char *name);

/* Corrupts a file by XORing the byte at `offset` with `mask`. The offset must be within the
 * file. */
void sim_fs_flip_bits(struct sim_fs *fs, const char *name, uint64_t offset, uint8_t mask);

/* ---- Exhaustive fault injection ---- */

enum sim_fs_fault {
    /* The n-th operation fails with NK_IO. The process then restarts, with or without a power
     * loss. */
    SIM_FS_FAULT_IO,
    /* This fault is like SIM_FS_FAULT_IO, but the error is NK_NO_SPACE. */
    SIM_FS_FAULT_NO_SPACE,
    /* This fault is like SIM_FS_FAULT_IO, but the error is NK_BUSY. */
    SIM_FS_FAULT_NO_DESCRIPTORS,
    /* The power fails before the n-th operation. */
    SIM_FS_FAULT_POWER_CUT,
};

struct sim_fs_scenario {
    /* Runs on an empty file system until it finishes or an operation fails. It must close its files
     * in both cases. */
    void (*run)(void *ctx, struct sim_fs *fs);

    /* Reopens the files that `run` left and verifies that all acknowledged data is present. No
     * fault is injected. */
    void (*check)(void *ctx, struct sim_fs *fs);
    void *ctx;
};

/* Runs and checks the scenario with its first operation failing, then its second, and so on, until
 * a run finishes without reaching the fault. Returns the number of runs. */
uint64_t sim_fs_every_nth_failure(const struct sim_fs_scenario *scenario, enum sim_fs_fault fault,
                                  uint64_t seed);
