#pragma once

/* What may happen to the data of a shardhost while it is down.  For tiers 2 and 3. */

#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"

/* What was done, for the trace. */
struct sim_damage {
    const char *what; /* constant; NULL: nothing, there is no file of the kind that was drawn */
    char file[128];
    uint64_t offset;
};

/* One bit flips in a table, a manifest or a segment of the log, but not in the newest segment:
 * without another copy, damage to the last group commit loses it (raftlog/FORMAT.md, 7). */
struct sim_damage sim_damage_flip(struct sim_fs *fs, uint32_t shard_count, struct nk_prng *prng);

/* Deletes all files and metadata, as an operator does to make a node join as a new store. */
void sim_damage_wipe(struct sim_fs *fs, struct sim_meta *meta);

/* For a host whose data other hosts have, too: a bit flips in any file, a file is gone, the
 * metadata are gone, or everything is. */
struct sim_damage sim_damage_any(struct sim_fs *fs, struct sim_meta *meta, uint32_t shard_count,
                                 struct nk_prng *prng);
