#include "tests/sim/env/corruption.h"

#include <stdio.h>

#include "common/base/units.h"

struct selection {
    struct sim_fs *fs;
    struct nk_prng *prng;

    /* Only files with this suffix are candidates. */
    const char *suffix;
    uint64_t candidate_count;
    struct sim_corruption corruption;
};

static bool ends_with(const char *name, const char *suffix)
{
    size_t size = strlen(name);
    size_t suffix_size = strlen(suffix);
    return size >= suffix_size && strcmp(name + size - suffix_size, suffix) == 0;
}

/* Adds the matching files of a directory to the candidates. Reservoir sampling makes every
 * candidate equally likely. */
static void consider_directory(struct selection *selection, const char *directory)
{
    if (!sim_fs_exists(selection->fs, directory)) {
        return;
    }
    struct nk_buf names = {0};
    sim_fs_list(selection->fs, directory, &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = (char *)names.data, *end; (end = strchr(name, '\n')) != NULL;
         name = end + 1) {
        *end = '\0';
        if (!ends_with(name, selection->suffix)) {
            continue;
        }
        if (nk_prng_below(selection->prng, ++selection->candidate_count) == 0) {
            (void)snprintf(selection->corruption.file, sizeof selection->corruption.file, "%s/%s",
                           directory, name);
        }
    }
    nk_buf_deinit(&names);
}

/* Picks a random file. The name in the result is empty if there is no candidate. */
static struct sim_corruption pick_file(struct sim_fs *fs, uint32_t shard_count,
                                       struct nk_prng *prng)
{
    static const char *const suffixes[] = {".sst", ".sst", "manifest", ".log"};
    struct selection selection = {.fs = fs, .prng = prng};
    selection.suffix = suffixes[nk_prng_below(prng, NK_COUNT_OF(suffixes))];
    consider_directory(&selection, "raft");
    for (uint32_t shard = 0; shard < shard_count; shard++) {
        char directory[64];
        (void)snprintf(directory, sizeof directory, "lsm/shard-%u", shard);
        consider_directory(&selection, directory);
    }
    return selection.corruption;
}

/* Flips one bit in the chosen file, but not in the zeros that are preallocated after the end of the
 * log. If `at_end` is set, the bit is in the last nonzero byte, which belongs to a segment's last
 * group commit. Elsewhere in a segment, recovery may be able to skip the batch. */
static void flip_bit(struct sim_fs *fs, struct nk_prng *prng, bool at_end,
                     struct sim_corruption *corruption)
{
    struct nk_buf contents = {0};
    sim_fs_read(fs, corruption->file, &contents);
    size_t size = contents.size;
    while (size > 0 && contents.data[size - 1] == 0) {
        size--;
    }
    nk_buf_deinit(&contents);
    if (size > 0) {
        corruption->description = "a bit flip";
        corruption->offset = at_end ? size - 1 : nk_prng_below(prng, size);
        corruption->mask = (uint8_t)(1U << nk_prng_below(prng, 8));
        sim_fs_flip_bits(fs, corruption->file, corruption->offset, corruption->mask);
    }
}

void sim_wipe_disk(struct sim_fs *fs, struct sim_meta *meta)
{
    sim_meta_clear(meta);
    struct nk_buf names = {0};
    sim_fs_list(fs, "", &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = (char *)names.data, *end; (end = strchr(name, '\n')) != NULL;
         name = end + 1) {
        *end = '\0';
        sim_fs_remove(fs, name);
    }
    nk_buf_deinit(&names);
}

struct sim_corruption sim_corrupt_bit(struct sim_fs *fs, uint32_t shard_count, struct nk_prng *prng)
{
    struct sim_corruption corruption = pick_file(fs, shard_count, prng);
    if (corruption.file[0] != '\0') {
        flip_bit(fs, prng, false, &corruption);
    }
    return corruption;
}

struct sim_corruption sim_corrupt_log(struct sim_fs *fs, struct nk_prng *prng)
{
    struct selection selection = {.fs = fs, .prng = prng, .suffix = ".log"};
    consider_directory(&selection, "raft");
    if (selection.corruption.file[0] != '\0') {
        flip_bit(fs, prng, false, &selection.corruption);
    }
    return selection.corruption;
}

struct sim_corruption sim_corrupt_store(struct sim_fs *fs, struct sim_meta *meta,
                                        uint32_t shard_count, struct nk_prng *prng)
{
    struct sim_corruption corruption = pick_file(fs, shard_count, prng);
    uint64_t kind = nk_prng_below(prng, 8);
    if (kind == 0) {
        sim_meta_clear(meta);
        corruption = (struct sim_corruption){.description = "the loss of the metadata"};
    } else if (kind == 1 || corruption.file[0] == '\0') {
        sim_wipe_disk(fs, meta);
        corruption = (struct sim_corruption){.description = "a disk wipe"};
    } else if (kind < 4) {
        sim_fs_remove(fs, corruption.file);
        corruption.description = "the loss of a file";
    } else {
        flip_bit(fs, prng, kind < 6, &corruption);
    }
    return corruption;
}
