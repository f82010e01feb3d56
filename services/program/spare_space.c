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

/* Creates a file of SPARE_BYTES, whose contents a file system cannot compress or deduplicate.
 * Returns NK_CONFLICT if the file exists. */
static enum nk_err create_file(const struct nk_fs *fs, const char *name, uint64_t seed)
{
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_CREATE, &file);
    if (err != NK_OK) {
        return err;
    }
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    uint64_t *words = nk_alloc(SPARE_BYTES);
    for (size_t i = 0; i < SPARE_BYTES / sizeof *words; i++) {
        words[i] = nk_prng_next(&prng);
    }
    err = nk_fs_pwrite(fs, file, 0, nk_bytes_of(words, SPARE_BYTES));
    nk_free(words);
    nk_fs_close(fs, &file);
    if (err != NK_OK) {
        (void)remove_file(fs, name);
    }
    return err;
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
void program_prepare_space(const struct nk_fs *fs, const char *role, uint64_t seed)
{
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "run/%s.trial", role);
    (void)remove_file(fs, name);
    bool was_full = false;
    while (create_file(fs, name, seed) == NK_NO_SPACE && program_release_spare_space(fs)) {
        was_full = true;
    }
    (void)remove_file(fs, name);
    uint64_t free_bytes;
    uint64_t total_bytes;
    if (was_full || nk_fs_space(fs, &free_bytes, &total_bytes) != NK_OK ||
        free_bytes < 2 * SPARE_COUNT * SPARE_BYTES) {
        return;
    }
    for (int i = 0; i < SPARE_COUNT; i++) {
        (void)create_file(fs, spare_name(i, name), seed + (uint64_t)i);
    }
}
