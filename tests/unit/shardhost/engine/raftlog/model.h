#pragma once

/* A reference model of the log. It tracks the acknowledged state and the operations since then, of
 * which any prefix may survive a crash. Payloads are derived from the shard, term and index, so a
 * record that was never staged is detected. A released entry must either still be in the log or be
 * covered by the released index of a STATE record. */

#include "common/base/prng.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/sim/env/fs.h"

#define MODEL_SHARDS        5
#define MODEL_INDEX_MAX     400
#define MODEL_OPERATION_MAX 4096

struct model_shard {
    /* The term of each entry, or 0 if the entry does not exist. */
    uint64_t term_at[MODEL_INDEX_MAX + 1];
    uint64_t last;
    uint64_t released;
    uint64_t state_term;
    uint64_t state_vote;

    /* The released index in the last recovered STATE record. */
    uint64_t logged_released;

    /* Set if a STATE record preceded the first entry, so that every release must be recorded. */
    bool has_initial_state;
};

struct model_view {
    struct model_shard shards[MODEL_SHARDS];
};

enum model_operation_kind {
    MODEL_ENTRY,
    MODEL_STATE,
    MODEL_RELEASE,
    MODEL_FORGET,
};

struct model_operation {
    enum model_operation_kind kind;
    uint32_t shard;
    uint64_t term;
    uint64_t index;
};

struct model {
    struct raftlog_options options;
    struct raftlog *log;
    struct nk_prng prng;
    struct model_view acknowledged;

    /* The acknowledged state with all pending operations applied. */
    struct model_view latest;
    struct model_operation pending[MODEL_OPERATION_MAX];
    size_t pending_count;

    /* The number of pending operations that belong to the running group commit. */
    size_t begun_count;
    bool running;
    uint64_t term;
    size_t payload_bytes_max;

    /* This limit is passed to raftlog_set_retained_max after each open. */
    uint64_t retained_max;
    uint64_t visited;

    /* The highest index that each shard has ever released. */
    uint64_t released_max[MODEL_SHARDS];
};

void model_init(struct model *model, uint64_t seed, const struct raftlog_options *options);

/* Opens the log and compares it with the model. If the open fails, returns the error without
 * comparing. */
enum nk_err model_open(struct model *model, struct sim_fs *sim);
void model_close(struct model *model);

/* Each of these functions applies an operation to both the log and the model. */
void model_entry(struct model *model, uint32_t shard, uint64_t index);
void model_state(struct model *model, uint32_t shard);
void model_release(struct model *model, uint32_t shard, uint64_t index);
void model_forget(struct model *model, uint32_t shard);
bool model_begin(struct model *model);

/* Writes the running group commit, and ends it on success. */
enum nk_err model_write(struct model *model);

/* Performs one random operation. Returns the error if it was a write that failed. */
enum nk_err model_step(struct model *model);
