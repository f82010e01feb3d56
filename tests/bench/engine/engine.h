#pragma once

/* The interface between the benchmark and the three storage engines.
 *
 * Each engine is used in its intended way. RocksDB and LevelDB get one thread per client. NoriKV's
 * engine has a single writer thread, so its clients share that thread like the requests of a
 * shardhost. Only with synchronous writes does each client have its own thread and join a group
 * commit.
 *
 * Any engine error terminates the program through bench_fail, because results after an error would
 * be meaningless. */

#include "common/base/buf.h"
#include "tests/bench/engine/process.h"

/* An opaque type that each implementation defines. */
struct engine;

struct engine_options {
    /* The directory is created if it is missing, and existing data is reopened. */
    const char *directory;
    size_t cache_bytes;

    /* The size of one memtable. A second one may exist while it is being flushed. */
    size_t write_buffer_bytes;

    /* Whether a put is synced before it returns, rather than only written to the page cache. */
    bool sync;

    /* Whether to perform I/O on worker lanes. Applies only to NoriKV (see norikv.c). */
    bool lanes;
};

struct engine_ops {
    const char *name;

    /* Whether clients must share the thread that opened the engine, unless `sync` is set. */
    bool one_thread;

    struct engine *(*open)(const struct engine_options *options);
    void (*close)(struct engine *engine);

    /* Writes a key. May be called from any thread if clients have their own threads. */
    void (*put)(struct engine *engine, struct nk_bytes key, struct nk_bytes value);

    /* Reads a key into *out_value. Returns false if the key does not exist. */
    bool (*get)(struct engine *engine, struct nk_bytes key, struct nk_buf *out_value);

    /* Visits up to `count` records in order, beginning at `start`, and returns the number
     * visited. */
    size_t (*scan)(struct engine *engine, struct nk_bytes start, size_t count,
                   void (*visit)(void *visitor, struct nk_bytes key, struct nk_bytes value),
                   void *visitor);

    /* These two functions are set only if `one_thread` is set. put_wait_us returns how long a
     * writer should wait, and pause sleeps while continuing to run background work. */
    uint64_t (*put_wait_us)(struct engine *engine);
    void (*pause)(struct engine *engine, uint64_t us);

    /* Returns whether a file, such as "raft/0000000000000001.log", belongs to the write-ahead
     * log. */
    bool (*is_log)(const char *path);

    /* Prints the engine's statistics to stderr. */
    void (*describe)(struct engine *engine);
};

extern const struct engine_ops engine_norikv;
extern const struct engine_ops engine_rocksdb;
extern const struct engine_ops engine_leveldb;
