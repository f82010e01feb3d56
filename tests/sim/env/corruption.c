#include "tests/sim/env/corruption.h"

#include <stdio.h>

#include "common/base/units.h"

struct pick {
    struct sim_fs *fs;
    struct nk_prng *prng;

    /* Only files with this suffix are candidates. */
    const char *suffix;
    uint64_t seen;
    struct sim_corruption damage;
};

static bool ends_with(const char *name, const char *suffix)
{
    size_t size = strlen(name);
    size_t suffix_size = strlen(suffix);
    return size >= suffix_size && strcmp(name + size - suffix_size, suffix) == 0;
}

/* Uses reservoir sampling, so that every candidate is equally likely. */
static void consider_directory(struct pick *pick, const char *directory, bool with_last)
{
    if (!sim_fs_exists(pick->fs, directory)) {
        return;
    }
    struct nk_buf names = {0};
    sim_fs_list(pick->fs, directory, &names);
    nk_buf_append_u8(&names, '\0');
    const char *before = NULL;
    for (char *name = (char *)names.data, *end; (end = strchr(name, '\n')) != NULL;
         name = end + 1) {
        *end = '\0';
        if (!ends_with(name, pick->suffix)) {
            continue;
        }
        const char *candidate = with_last ? name : before;
        if (candidate != NULL && nk_prng_below(pick->prng, ++pick->seen) == 0) {
            (void)snprintf(pick->damage.file, sizeof pick->damage.file, "%s/%s", directory,
                           candidate);
        }
        before = name;
    }
    nk_buf_deinit(&names);
}

/* Picks a random file. The name in the result is empty if there is no candidate. */
static struct sim_corruption pick_file(struct sim_fs *fs, uint32_t shard_count,
                                       struct nk_prng *prng, bool with_newest_segment)
{
    static const char *const suffixes[] = {".sst", ".sst", "manifest", ".log"};
    struct pick pick = {.fs = fs, .prng = prng};
    pick.suffix = suffixes[nk_prng_below(prng, NK_COUNT_OF(suffixes))];
    consider_directory(&pick, "raft", with_newest_segment);
    for (uint32_t shard = 0; shard < shard_count; shard++) {
        char directory[64];
        (void)snprintf(directory, sizeof directory, "lsm/shard-%u", shard);
        consider_directory(&pick, directory, true);
    }
    return pick.damage;
}

/* If `at_end` is set, flips a bit in the last nonzero byte, which belongs to a segment's last group
 * commit. */
static void flip_bit(struct sim_fs *fs, struct nk_prng *prng, bool at_end,
                     struct sim_corruption *damage)
{
    struct nk_buf contents = {0};
    sim_fs_read(fs, damage->file, &contents);
    size_t size = contents.size;
    while (at_end && size > 0 && contents.data[size - 1] == 0) {
        size--;
    }
    nk_buf_deinit(&contents);
    if (size > 0) {
        damage->what = "a bit flip";
        damage->offset = at_end ? size - 1 : nk_prng_below(prng, size);
        sim_fs_flip(fs, damage->file, damage->offset, (uint8_t)(1U << nk_prng_below(prng, 8)));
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
    struct sim_corruption damage = pick_file(fs, shard_count, prng, false);
    if (damage.file[0] != '\0') {
        flip_bit(fs, prng, false, &damage);
    }
    return damage;
}

struct sim_corruption sim_corrupt_store(struct sim_fs *fs, struct sim_meta *meta,
                                        uint32_t shard_count, struct nk_prng *prng)
{
    struct sim_corruption damage = pick_file(fs, shard_count, prng, true);
    uint64_t kind = nk_prng_below(prng, 8);
    if (kind == 0) {
        sim_meta_clear(meta);
        damage = (struct sim_corruption){.what = "the loss of the metadata"};
    } else if (kind == 1 || damage.file[0] == '\0') {
        sim_wipe_disk(fs, meta);
        damage = (struct sim_corruption){.what = "a disk wipe"};
    } else if (kind < 4) {
        sim_fs_remove(fs, damage.file);
        damage.what = "the loss of a file";
    } else {
        flip_bit(fs, prng, kind < 6, &damage);
    }
    return damage;
}
