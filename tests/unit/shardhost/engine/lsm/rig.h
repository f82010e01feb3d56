#pragma once

/* A test fixture with one database on an in-memory file system. */

#include "services/shardhost/engine/lsm/lsm.h"
#include "tests/sim/env/fs.h"

#define RIG_DIRECTORY "lsm/shard-7"

struct rig {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct lsm_options options;
    struct lsm_engine *engine;

    /* NULL while the database is closed. */
    struct lsm_db *db;

    /* The engine's clock. rig_work advances it when work is waiting for a timer. */
    uint64_t now_us;
};

/* Returns options with small memtables and a small cache, so that little data exercises all code
 * paths. */
struct lsm_options rig_options(void);

/* Creates the file system and the engine without opening the database. */
void rig_init(struct rig *rig, uint64_t seed, const struct lsm_options *options);
void rig_deinit(struct rig *rig);

/* Initializes the fixture on a file system that the caller owns and must free. */
void rig_init_on(struct rig *rig, struct sim_fs *sim, const struct lsm_options *options);

enum nk_err rig_open(struct rig *rig, struct lsm_fault *out_fault);
void rig_must_open(struct rig *rig);
void rig_close(struct rig *rig);
void rig_reopen(struct rig *rig);

/* Writes and commits a log entry with one record. The committed state is the index as 8 bytes. */
void rig_put(struct rig *rig, uint64_t index, const char *key, const char *value);
void rig_delete(struct rig *rig, uint64_t index, const char *key);
void rig_commit(struct rig *rig, uint64_t index);

/* Runs background work until none is left or an error occurs. */
enum nk_err rig_work(struct rig *rig, size_t budget_bytes);

/* Flushes the memtable and runs all background work, which must succeed. */
void rig_flush(struct rig *rig);

/* Looks up a key and returns its value, "-" for a tombstone, "" if it is not found, or the name of
 * the error. The string is valid until the next call. */
const char *rig_get(struct rig *rig, const char *key);

/* Returns true under `tests/run long`, which selects larger workloads. */
bool rig_is_long_run(void);
