#pragma once

/* Corrupts or deletes the data of a shardhost that is not running. Tiers 2 and 3 use this
 * module. */

#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"

/* Describes the injected corruption for the trace. */
struct sim_corruption {
    /* A static string, or NULL if nothing was changed because no suitable file exists. */
    const char *description;
    char file[128];

    /* The flipped bit. */
    uint64_t offset;
    uint8_t mask;
};

/* Flips one bit in a table, a manifest or a log segment. The node must not have lost power,
 * because a corrupt last group commit is then undetectable (raftlog/FORMAT.md, section 7). */
struct sim_corruption sim_corrupt_bit(struct sim_fs *fs, uint32_t shard_count,
                                      struct nk_prng *prng);

/* Flips one bit in a log segment. */
struct sim_corruption sim_corrupt_log(struct sim_fs *fs, struct nk_prng *prng);

/* Deletes all files and metadata, as an operator does to make a node join as a new store. */
void sim_wipe_disk(struct sim_fs *fs, struct sim_meta *meta);

/* Flips a bit in any file, deletes a file, deletes the metadata or wipes the disk. Other shardhosts
 * must have replicas of the data. */
struct sim_corruption sim_corrupt_store(struct sim_fs *fs, struct sim_meta *meta,
                                        uint32_t shard_count, struct nk_prng *prng);
