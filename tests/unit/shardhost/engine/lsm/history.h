#pragma once

/* Runs random operations on one database and compares it with a model after each one. The
 * operations include writes, reads, scans, snapshots, background work, checkpoints, I/O errors,
 * full disks, crashes and power losses. The unit test generates them from a seed, and the fuzz
 * target derives them from its input.
 *
 * A mismatch prints the seed and step to stderr and aborts the process. */

#include "services/shardhost/engine/lsm/lsm.h"
#include "tests/sim/env/fs.h"
#include "tests/unit/shardhost/engine/lsm/model.h"

#define HISTORY_SNAPSHOTS_MAX 3
#define HISTORY_WORKERS_MAX   4
#define HISTORY_CHOICES       1000

/* A point in the history, consisting of a log index and the durable index at that time. */
struct moment {
    uint64_t index;
    uint64_t durable;
};

struct held_snapshot {
    /* NULL if the slot is unused. */
    struct lsm_snapshot *snapshot;
    struct moment at;
};

struct history {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct lsm_options options;
    struct lsm_engine *engine;
    struct lsm_db *db;
    struct model model;

    /* The source of the operations' random parameters. */
    struct nk_prng prng;
    struct held_snapshot snapshots[HISTORY_SNAPSHOTS_MAX];

    /* The last index that lsm_durable reported. */
    uint64_t durable;
    uint64_t now_us;

    /* The number of workers assigned to the database. */
    size_t workers;

    /* The number of those workers whose job is done. They are released first. */
    size_t workers_done;

    /* Set once a fault has been armed, after which calls are allowed to fail. */
    bool faulty;
    uint64_t seed;
    uint64_t steps;
};

/* Derives the options and keys from `seed` and opens an empty database. `history` must be
 * zeroed. */
void history_begin(struct history *history, uint64_t seed);

/* Runs the operation selected by `choice`, which must be less than HISTORY_CHOICES. */
void history_step(struct history *history, uint64_t choice);

/* Simulates a final power loss, flushes everything, compares the full contents and frees the
 * history. */
void history_end(struct history *history);
