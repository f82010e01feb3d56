#pragma once

/* A reference model that retains every version of a small set of keys, so that it can return the
 * expected state at any log index. */

#include "services/shardhost/engine/lsm/lsm.h"
#include "common/base/prng.h"

#define MODEL_KEYS 96

struct model_version {
    struct lsm_sequence sequence;
    uint64_t expire_at_ms;

    /* The seed from which the value is generated. */
    uint64_t fill;
    size_t value_size;
    bool tombstone;
};

struct model_key {
    uint8_t bytes[NK_TREE_KEY_BYTES_MAX];
    size_t size;

    /* The versions in ascending index order. */
    struct model_version *versions;
    size_t count;
    size_t capacity;
};

struct model {
    /* The keys in bytewise order. */
    struct model_key keys[MODEL_KEYS];

    /* The index of the last entry. */
    uint64_t index;
};

/* Generates random keys of various lengths. Many share a prefix, and some end in zero bytes. */
void model_init(struct model *model, struct nk_prng *prng);
void model_deinit(struct model *model);

struct nk_bytes model_key_bytes(const struct model *model, size_t key);

/* Generates the next log entry, which has up to three records, and adds it to the model. */
void model_add_entry(struct model *model, struct nk_prng *prng);

/* Writes the records of entry `index` to `db` and commits it. */
void model_write_entry(const struct model *model, uint64_t index, struct lsm_db *db);

/* Returns the newest version of `key` with an index of at most `index_max`, or NULL. */
const struct model_version *model_find(const struct model *model, size_t key, uint64_t index_max);

/* Returns the log time of entry `index`. */
uint64_t model_time(uint64_t index);

/* Returns whether compaction may have dropped the version once entry `durable` is durable. This
 * applies to tombstones and expired records. */
bool model_may_be_gone(const struct model_version *version, uint64_t durable);

/* Generates the state that is committed with `index`, which has up to LSM_STATE_BYTES_MAX bytes. */
struct nk_bytes model_state(uint64_t index, uint8_t out[LSM_STATE_BYTES_MAX]);

/* Returns whether a lookup result matches the model. A NULL `version` or `entry` means that there
 * is no record. A record that had expired at entry `durable` may have been converted to a
 * tombstone. */
bool model_matches(const struct model_version *version, const struct lsm_entry *entry,
                   struct nk_bytes value, uint64_t durable);
