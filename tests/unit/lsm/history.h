#pragma once

/* Drawn operations on one database, compared with the model after each: writes, reads, walks,
 * snapshots, jobs in slices, checkpoints, failing calls, a full disk, ends of the process and power
 * losses.  For the unit test, which draws them from a seed, and for the fuzz target, which takes
 * them from its input.
 *
 * What does not hold stops the process (NK_ASSERT), after a line on stderr that names seed and
 * step. */

#include "services/shardhost/lsm/lsm.h"
#include "tests/sim/env/fs.h"
#include "tests/unit/lsm/model.h"

#define HISTORY_SNAPSHOTS_MAX 3
#define HISTORY_WORKERS_MAX   4
#define HISTORY_CHOICES       1000

/* A state to compare with: an index, and what was durable when it was looked at. */
struct moment {
    uint64_t index;
    uint64_t durable;
};

struct kept_snapshot {
    struct lsm_snapshot *snapshot; /* NULL: free */
    struct moment at;
};

struct history {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct lsm_options options;
    struct lsm_engine *engine;
    struct lsm_db *db;
    struct model model;
    struct nk_prng prng; /* draws what an operation does */
    struct kept_snapshot snapshots[HISTORY_SNAPSHOTS_MAX];
    uint64_t durable; /* what lsm_durable promised */
    uint64_t now_us;
    size_t workers;       /* busy with the database */
    size_t workers_spent; /* of them, those whose job has no more to do; they come back first */
    bool faulty;          /* since a fault was armed: calls may fail */
    uint64_t seed;
    uint64_t steps;
};

/* Draws options and keys from `seed` and opens an empty database.  The history is zeroed. */
void history_begin(struct history *history, uint64_t seed);

/* One operation: which, below HISTORY_CHOICES, is `choice`. */
void history_step(struct history *history, uint64_t choice);

/* Ends the process once more, makes everything durable, and compares all of it. */
void history_end(struct history *history);
