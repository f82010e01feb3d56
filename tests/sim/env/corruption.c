#include "tests/sim/env/corruption.h"

#include <stdio.h>

#include "common/base/units.h"

struct pick {
    struct sim_fs *fs;
    struct nk_prng *prng;
    const char *ending; /* of the names that count */
    uint64_t seen;
    struct sim_damage damage;
};

static bool ends_with(const char *name, const char *ending)
{
    size_t size = strlen(name);
    size_t ending_size = strlen(ending);
    return size >= ending_size && strcmp(name + size - ending_size, ending) == 0;
}

/* Each file gets the same chance. */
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
        if (!ends_with(name, pick->ending)) {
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

/* The file is "" if there is none. */
static struct sim_damage pick_file(struct sim_fs *fs, uint32_t shard_count, struct nk_prng *prng,
                                   bool with_newest_segment)
{
    static const char *const endings[] = {".sst", ".sst", "manifest", ".log"};
    struct pick pick = {.fs = fs, .prng = prng};
    pick.ending = endings[nk_prng_below(prng, NK_COUNT_OF(endings))];
    consider_directory(&pick, "raft", with_newest_segment);
    for (uint32_t shard = 0; shard < shard_count; shard++) {
        char directory[64];
        (void)snprintf(directory, sizeof directory, "lsm/shard-%u", shard);
        consider_directory(&pick, directory, true);
    }
    return pick.damage;
}

/* `at_end`: in the last byte that is not zero, where the last group commit of a segment is. */
static void flip(struct sim_fs *fs, struct nk_prng *prng, bool at_end, struct sim_damage *damage)
{
    struct nk_buf contents = {0};
    sim_fs_read(fs, damage->file, &contents);
    size_t size = contents.size;
    while (at_end && size > 0 && contents.data[size - 1] == 0) {
        size--;
    }
    nk_buf_deinit(&contents);
    if (size > 0) {
        damage->what = "a bit flips";
        damage->offset = at_end ? size - 1 : nk_prng_below(prng, size);
        sim_fs_flip(fs, damage->file, damage->offset, (uint8_t)(1U << nk_prng_below(prng, 8)));
    }
}

void sim_damage_wipe(struct sim_fs *fs, struct sim_meta *meta)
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

struct sim_damage sim_damage_flip(struct sim_fs *fs, uint32_t shard_count, struct nk_prng *prng)
{
    struct sim_damage damage = pick_file(fs, shard_count, prng, false);
    if (damage.file[0] != '\0') {
        flip(fs, prng, false, &damage);
    }
    return damage;
}

struct sim_damage sim_damage_any(struct sim_fs *fs, struct sim_meta *meta, uint32_t shard_count,
                                 struct nk_prng *prng)
{
    struct sim_damage damage = pick_file(fs, shard_count, prng, true);
    uint64_t kind = nk_prng_below(prng, 8);
    if (kind == 0) {
        sim_meta_clear(meta);
        damage = (struct sim_damage){.what = "the metadata are gone"};
    } else if (kind == 1 || damage.file[0] == '\0') {
        sim_damage_wipe(fs, meta);
        damage = (struct sim_damage){.what = "the disk is empty"};
    } else if (kind < 4) {
        sim_fs_remove(fs, damage.file);
        damage.what = "a file is gone";
    } else {
        flip(fs, prng, kind < 6, &damage);
    }
    return damage;
}
