#pragma once

/* Runs the databases of one engine as a shardhost does, but without a log, so that the measurements
 * reflect the engine alone. One event loop owns the databases, and worker lanes run flushes,
 * compactions, disk reads and checkpoints.
 *
 * All functions must be called on the thread that opened the store. Any engine error terminates the
 * program. */

#include "common/base/buf.h"
#include "common/base/prng.h"
#include "services/shardhost/engine/lsm/lsm.h"
#include "tests/bench/engine/env.h"

struct store_options {
    /* The directory is created if it is missing, and existing data is reopened. */
    const char *directory;
    size_t databases;
    size_t memtable_bytes;

    /* The memory budget for all memtables. */
    size_t write_buffer_bytes;
    size_t cache_bytes;
};

struct store {
    struct store_options options;
    struct engine_env env;

    /* NULL while the store is closed. */
    struct lsm_engine *engine;
    struct lsm_db **databases;

    /* The index of the last record in each database. */
    uint64_t *indexes;

    /* The number of background jobs in progress. */
    size_t works;

    /* The highest level-0 table count seen in any database. The caller may reset it. */
    size_t l0_max;
};

/* Starts the worker threads and opens the directory, without opening the engine. */
void store_init(struct store *store, const struct store_options *options);

/* Closes the engine if it is open, and frees the store. */
void store_deinit(struct store *store);

void store_open(struct store *store);

/* Waits for the running jobs and closes the engine. */
void store_close(struct store *store);

/* Runs one event loop iteration, which handles completed jobs and schedules new ones. */
void store_poll(struct store *store);

/* Runs the event loop until no flush or compaction remains. */
void store_settle(struct store *store);

/* Returns whether a shardhost would propose a write now rather than defer it. */
bool store_may_put(struct store *store, size_t database);

/* How long to wait before retrying a deferred write. */
#define STORE_RETRY_US 1000

/* Writes a new value for `id` (see data.h). */
void store_put(struct store *store, size_t database, uint64_t id, struct nk_prng *prng);

/* A get that is served from memory if possible, and otherwise from disk on the read lane. */
struct store_get {
    struct nk_job job;
    struct store *store;
    size_t database;
    uint64_t id;
    struct lsm_snapshot *snapshot;
    enum nk_err err;
    struct nk_buf value;
    bool done;
};

/* Starts a get. `done` is set immediately or by a later store_poll, and `err` is then NK_OK or
 * NK_NOT_FOUND. An incorrect value terminates the program. */
void store_get(struct store *store, size_t database, uint64_t id, struct store_get *get);

/* Terminates the program with details of the engine's fault unless `err` is NK_OK. */
void store_check(const struct store *store, size_t database, enum nk_err err, const char *what);

void store_directory_of(size_t database, char out_directory[static 32]);

/* ---- Bounds ---- */

/* Returns whether `value` exceeds `limit`, and prints a message to stderr if it does. */
bool store_exceeds_bound(const char *workload, const char *what, double value, double limit);
