/* Keeps spare files in data_dir/run, which a process deletes if it starts on a full disk.
 *
 * A process needs new sockets and run files, and must update its metadata. ext4 can do that in the
 * blocks of the previous process. XFS reserves free blocks before it creates any file, and btrfs
 * needs a new block for every write.
 *
 * The space is divided into several files, because the program that has filled the disk may take
 * the space that one start leaves unused. */

#include "services/program/program.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#define SPARE_COUNT    8
#define SPARE_BYTES    ((size_t)(256 * NK_KIB))
#define NAME_BYTES_MAX 64

static const char *spare_name(int index, char out[NAME_BYTES_MAX])
{
    (void)snprintf(out, NAME_BYTES_MAX, "run/spare.%d", index);
    return out;
}

/* Truncating the file first frees its blocks at once. XFS frees those of a deleted file later. */
static enum nk_err remove_file(const struct nk_fs *fs, const char *name)
{
    struct nk_file *file = NULL;
    if (nk_fs_open(fs, name, NK_FS_WRITE, &file) == NK_OK) {
        (void)nk_fs_truncate(fs, file, 0);
    }
    nk_fs_close(fs, &file);
    return nk_fs_remove(fs, name);
}

/* Writes SPARE_BYTES that a file system cannot compress or deduplicate. */
static enum nk_err write_random_bytes(const struct nk_fs *fs, struct nk_file *file, uint64_t seed)
{
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    uint64_t *words = nk_alloc(SPARE_BYTES);
    for (size_t i = 0; i < SPARE_BYTES / sizeof *words; i++) {
        words[i] = nk_prng_next(&prng);
    }
    enum nk_err err = nk_fs_pwrite(fs, file, 0, nk_bytes_of(words, SPARE_BYTES));
    nk_free(words);
    return err;
}

/* Ensures that the file exists and has SPARE_BYTES. A crash may have left it shorter. */
static enum nk_err fill_file(const struct nk_fs *fs, const char *name, uint64_t seed)
{
    struct nk_file *file = NULL;
    uint64_t size = 0;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_WRITE, &file);
    err = err == NK_NOT_FOUND ? nk_fs_open(fs, name, NK_FS_CREATE, &file) : err;
    err = err == NK_OK ? nk_fs_size(fs, file, &size) : err;
    err = err == NK_OK && size < SPARE_BYTES ? write_random_bytes(fs, file, seed) : err;
    nk_fs_close(fs, &file);
    return err;
}

/* Creates the missing spare files if the disk has space. Returns whether all of them exist. */
static bool fill_spare_files(const struct nk_fs *fs, uint64_t seed)
{
    uint64_t free_bytes;
    uint64_t total_bytes;
    bool is_filled = nk_fs_space(fs, &free_bytes, &total_bytes) == NK_OK &&
                     free_bytes >= 2 * SPARE_COUNT * SPARE_BYTES;
    for (int i = 0; i < SPARE_COUNT && is_filled; i++) {
        char name[NAME_BYTES_MAX];
        is_filled = fill_file(fs, spare_name(i, name), seed + (uint64_t)i) == NK_OK;
    }
    return is_filled;
}

bool program_release_spare_space(const struct nk_fs *fs)
{
    bool released = false;
    for (int i = 0; i < SPARE_COUNT && !released; i++) {
        char name[NAME_BYTES_MAX];
        released = remove_file(fs, spare_name(i, name)) == NK_OK;
    }
    return released;
}

/* A trial write decides whether the disk is full, because statvfs reports space on a full XFS or
 * btrfs that a file cannot use. */
bool program_prepare_space(const struct nk_fs *fs, const char *role, uint64_t seed)
{
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "run/%s.trial", role);
    (void)!remove_file(fs, name);
    bool was_full = false;
    while (fill_file(fs, name, seed) == NK_NO_SPACE && program_release_spare_space(fs)) {
        was_full = true;
    }
    (void)!remove_file(fs, name);
    return !was_full && fill_spare_files(fs, seed);
}

static void run_refill(struct nk_job *job)
{
    struct program_spare_refill *refill = NK_CONTAINER_OF(job, struct program_spare_refill, job);
    refill->has_succeeded = fill_spare_files(&refill->env->fs, refill->env->random_seed);
}

static void finish_refill(struct nk_job *job)
{
    struct program_spare_refill *refill = NK_CONTAINER_OF(job, struct program_spare_refill, job);
    refill->is_running = false;
    refill->is_needed |= !refill->has_succeeded;
}

void program_refill_spare_space(struct program_spare_refill *refill, const struct nk_env *env)
{
    if (!refill->is_needed || refill->is_running) {
        return;
    }
    refill->env = env;
    refill->job = (struct nk_job){.run = run_refill, .done = finish_refill};
    refill->is_running = nk_worker_submit(&env->worker, NK_LANE_BACKGROUND, &refill->job) == NK_OK;
    refill->is_needed = !refill->is_running;
}
