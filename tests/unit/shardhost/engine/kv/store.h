#pragma once

/* A test fixture that runs one shard's state machine on an in-memory file system. It records every
 * entry in a log so that it can replay them after a restart or crash, as the shardhost does. */

#include "services/shardhost/engine/kv/kv.h"
#include "tests/sim/env/fs.h"

#define STORE_DIRECTORY "lsm/shard-7"
#define STORE_SHARD     7

struct request {
    enum kv_op op;
    const char *key;
    const char *value;
    const char *idempotency_key;
    uint64_t ttl_ms;
    bool keep_ttl;
    bool has_if_match;
    struct lsm_sequence if_match;
    int64_t delta;

    /* The operations of a KV_OP_TXN. An operation with `is_check` set is a check, regardless of its
     * `op`. */
    const struct request *ops;
    size_t op_count;
    bool is_check;
};

/* A committed log entry and the result of applying it. */
struct store_entry {
    struct lsm_sequence version;
    struct nk_buf payload;
    struct kv_result result;

    /* The copy of the results of the operations that `result` points to. */
    struct kv_op_result *op_results;
};

struct store {
    struct sim_fs *fs;
    struct nk_fs handle;
    struct lsm_options options;
    struct lsm_engine *engine;
    struct lsm_db *db;
    struct kv *kv;
    struct nk_arena arena;

    /* The stamp and term to use for the next command. */
    struct kv_stamp stamp;
    uint64_t term;

    /* entries[i] has log index i + 1. */
    struct store_entry *entries;
    size_t entry_count;
    size_t entry_capacity;
};

/* Opens an empty store in term 3, with log time 1000, wall clock time 2000 and a session TTL of
 * 500 ms. */
void store_start(struct store *store);
void store_stop(struct store *store);

/* Appends the protobuf encoding of the request to `out`. */
void request_pack(const struct request *request, struct nk_buf *out);

/* Appends an entry to the log and applies it, which must succeed. */
struct kv_result store_apply(struct store *store, const struct request *request);
struct kv_result store_apply_payload(struct store *store, struct nk_bytes payload);

/* Applies a request as the shardhost does, without letting kv_apply read from disk, and does not
 * add it to the log. Returns the number of times that records had to be provided. */
size_t store_apply_without_blocking(struct store *store, const struct request *request,
                                    struct lsm_sequence version, struct kv_result *out_result);

/* Applies a payload without adding it to the log, and returns the error code of kv_apply. */
enum nk_err store_try(struct store *store, struct nk_bytes payload);

struct kv_result store_put(struct store *store, const char *key, const char *value);
struct kv_result store_delete(struct store *store, const char *key);

/* Advances log time with a CLOCK command. */
void store_clock(struct store *store, uint64_t now_ms);

/* Flushes all applied entries, which must succeed. */
void store_flush(struct store *store);

/* Flushes like store_flush, but returns the first error. */
enum nk_err store_flush_some(struct store *store);

/* Starts a flush and cuts the power after `operations` file operations. The caller must then call
 * store_crash. */
void store_cut_flush(struct store *store, uint64_t operations);

/* Closes the state machine and the engine without deleting any files. */
void store_close(struct store *store);

/* Reopens the store and replays the log from the durable position, checking that each entry
 * produces its original result. */
void store_recover(struct store *store);

/* Closes the store, simulates a power loss and recovers. */
void store_crash(struct store *store, struct nk_prng *prng);

/* Returns the value of `key` as a string, or "" if it is missing. The string is valid until the
 * next call. */
const char *store_get(struct store *store, const char *key);

/* Serializes all live records and the state image into `out`, so that two trees can be compared. */
void store_dump(struct store *store, struct nk_buf *out);

/* Counts the records in a key space, excluding tombstones. */
size_t store_count(struct store *store, char space);

bool version_equal(struct lsm_sequence a, struct lsm_sequence b);
bool result_equal(const struct kv_result *a, const struct kv_result *b);

/* Applies sweeps until no index record is due at the store's time. */
void store_sweep(struct store *store);
