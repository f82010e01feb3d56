#pragma once

/* Encodes and decodes manifest records, and replays them to reconstruct the log position and the
 * tables of each level (FORMAT.md, "Manifest"). */

#include "common/base/arena.h"
#include "common/base/codec.h"
#include "common/base/map.h"
#include "services/shardhost/engine/lsm/version.h"

/* A log position and the caller's state at that position. A flush persists it atomically with the
 * table. */
struct lsm_position {
    struct lsm_sequence applied;

    /* The log time. Records that expire at or before this time count as deleted. */
    uint64_t time_ms;
    size_t state_size;
    uint8_t state[LSM_STATE_BYTES_MAX];
};

struct lsm_manifest_state_table {
    uint32_t level;
    struct lsm_table_meta meta;
};

struct lsm_manifest_state {
    struct lsm_position position;

    /* This number is greater than the number of every table. */
    uint64_t number_next;
    struct lsm_manifest_state_table *tables;
    size_t table_count;
    size_t table_capacity;

    /* Storage for the tables' keys and for the values of `indexes`. */
    struct nk_arena keys;

    /* Maps a table number to the table's index in `tables`. */
    struct nk_map indexes;
};

void lsm_manifest_state_init(struct lsm_manifest_state *state);
void lsm_manifest_state_deinit(struct lsm_manifest_state *state);

/* Returns whether the state contains a table with the given number. */
bool lsm_manifest_state_has(const struct lsm_manifest_state *state, uint64_t number);

/* ---- Reading records ---- */

enum lsm_edit_kind {
    LSM_EDIT_POSITION = 1,
    LSM_EDIT_NUMBER_NEXT = 2,
    LSM_EDIT_REMOVE = 4,
    LSM_EDIT_ADD = 5,
};

/* The stored kinds of an LSM_EDIT_ADD whose table has ephemeral records, or `shadowed_bytes`. Each
 * extends the fields of the previous kind. */
#define LSM_EDIT_ADD_EPHEMERAL 6
#define LSM_EDIT_ADD_SHADOWED  7

/* One decoded edit of a record, before it has been validated against the state. */
struct lsm_edit {
    enum lsm_edit_kind kind;

    /* Set for LSM_EDIT_POSITION. */
    struct lsm_position position;

    /* Set for LSM_EDIT_NUMBER_NEXT. */
    uint64_t number_next;

    /* Set for LSM_EDIT_ADD and LSM_EDIT_REMOVE. The keys in `meta` point into the payload, and a
     * removal sets only meta.number. */
    uint64_t level;
    struct lsm_table_meta meta;
};

/* Decodes the next edit of a payload. Returns NK_NOT_FOUND at the end, or NK_CORRUPT if the edit is
 * truncated or of an unknown kind. */
enum nk_err lsm_edit_next(struct nk_reader *payload, struct lsm_edit *out_edit);

/* Applies the payload of one record. Returns NK_CORRUPT if the payload is malformed or inconsistent
 * with the state, which is then invalid. Must not be called after `tables` has been reordered. */
enum nk_err lsm_manifest_state_apply(struct lsm_manifest_state *state, struct nk_bytes payload);

/* ---- Writing records: each function appends edits to a payload ---- */

void lsm_manifest_state_put_position(struct nk_buf *out, const struct lsm_position *position);
void lsm_manifest_state_put_number_next(struct nk_buf *out, uint64_t number_next);
void lsm_manifest_state_put_add(struct nk_buf *out, uint32_t level,
                                const struct lsm_table_meta *meta);
void lsm_manifest_state_put_remove(struct nk_buf *out, uint32_t level, uint64_t number);

/* Appends the edits that describe an entire state. */
void lsm_manifest_state_put_all(struct nk_buf *out, const struct lsm_position *position,
                                uint64_t number_next, const struct lsm_version *version);
