#pragma once

/* A reference model of the state machine that uses plain arrays instead of a tree, a log and a
 * disk. */

#include "store.h"

#define MODEL_KEYS     8
#define MODEL_SESSIONS 12
#define MODEL_RECORDS  4096
#define MODEL_OPS      8192

struct model_key {
    bool is_live;
    char value[24];
    struct lsm_sequence version;

    /* Zero if the key never expires. */
    uint64_t expire_at_ms;
};

struct model_session {
    struct request request;
    struct kv_result result;
    uint64_t expire_at_ms;
};

struct model {
    uint64_t time_ms;
    bool uses_0_10_format;
    struct model_key keys[MODEL_KEYS];

    /* The sessions in order of creation. */
    struct model_session sessions[MODEL_RECORDS];
    size_t session_count;

    /* Storage for the operations of transactions and for their results. It is never reused. */
    struct request ops[MODEL_OPS];
    size_t op_count;
    struct kv_op_result results[MODEL_OPS];
    size_t result_count;
};

/* The keys and idempotency keys that tests choose from. */
extern const char *const model_key_names[MODEL_KEYS];
extern const char *const model_session_names[MODEL_SESSIONS];

struct kv_result model_apply(struct model *model, const struct request *request,
                             const struct kv_stamp *stamp, struct lsm_sequence version);

/* Returns whether key number `i` is live. */
bool model_key_is_live(const struct model *model, size_t i);
