#pragma once

/* The in-memory state of the state machine. The state image (FORMAT.md), which is passed to every
 * lsm_commit, contains the portion that survives a restart. */

#include "common/base/arena.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "services/shardhost/engine/kv/kv.h"

/* The expiration index (kv.h, "Sweeps"). */
struct kv_index {
    /* The total numbers of records that have been added and removed. */
    uint64_t added;
    uint64_t removed;

    /* The index has no record before this position. A sweep starts here, and therefore does not
     * read the tombstones of earlier sweeps. Compaction retains the keys that expire at or after
     * its time. */
    struct kv_index_position cursor;
};

struct kv {
    struct lsm_db *db;
    uint32_t shard;
    struct kv_observer observer;

    /* See kv_is_written. */
    bool written;

    /* The highest timestamp of all applied commands. */
    struct kv_time time;

    /* See kv_expire_max_ms. */
    uint64_t expire_max_ms;
    struct kv_index index;
    struct kv_digest digest;
    struct kv_restore restore;
    struct kv_divergence divergence;
    struct kv_keyspaces keyspaces;

    /* See kv_keyspace_change_index and kv_take_changed_keyspaces. */
    uint64_t keyspace_change_index;
    uint64_t changed_keyspaces;

    /* The keyspace of the latest command, for which kv_warm_puts looks up the following keys. */
    uint64_t recent_keyspace_id;

    /* The cache of keyspace/counts.h. */
    struct nk_map counts;

    /* See kv_take_compaction and kv_take_discard. */
    bool has_compacted;
    bool has_discarded;
    bool has_first_write;

    /* See kv_added_keyspace_key_count. */
    int64_t added_keyspace_key_count;

    /* The ID of the local replica. */
    uint64_t replica;

    /* See kv_is_independent. */
    bool independent;

    /* The shared arena that holds the decoded request during apply. */
    struct nk_arena *arena;

    /* A buffer for the record that is being read or encoded. */
    struct nk_buf scratch;

    /* During kv_apply, receives the keys of the records that are not in memory. */
    struct nk_buf *missing;

    /* The records that kv_provide_records has received for the next entry or, if that entry
     * concerns a keyspace, its plan. */
    struct nk_buf provided;
};

/* The key spaces of the tree, identified by the first byte of a key. */
enum kv_space : uint8_t {
    KV_SPACE_KEYSPACE_COPY = 'c',
    KV_SPACE_KEYSPACE_DATA = 'e',
    KV_SPACE_KEYSPACE_GARBAGE = 'g',
    KV_SPACE_USER = 'k',
    KV_SPACE_KEYSPACE_NAME = 'm',
    KV_SPACE_SESSION = KV_SESSION_PREFIX,
    KV_SPACE_EXPIRATION = 'x',
};

/* A longer key is warmed by this prefix, which leads to nearly the same nodes. */
#define WARM_KEY_BYTES_MAX ((size_t)127)

struct kv_key {
    uint8_t bytes[NK_TREE_KEY_BYTES_MAX];
    size_t size;
};

static_assert(NK_IDEMPOTENCY_KEY_BYTES_MAX <= NK_KEY_BYTES_MAX,
              "an idempotency key must fit in a tree key");

/* Builds a tree key from a key space and `name`, which must have 1 to NK_KEY_BYTES_MAX bytes. */
void kv_key_make(struct kv_key *key, enum kv_space space, struct nk_bytes name);

static inline struct nk_bytes kv_key_bytes(const struct kv_key *key)
{
    return nk_bytes_of(key->bytes, key->size);
}

/* These functions encode and decode a big-endian number, so that keys sort by its value. */
static inline void kv_put_ordered_u64(uint8_t *out, uint64_t value)
{
    nk_put_u64(out, __builtin_bswap64(value));
}

static inline uint64_t kv_get_ordered_u64(const uint8_t *in)
{
    return __builtin_bswap64(nk_get_u64(in));
}

/* The longest value that a command needs to evaluate, which is a stored outcome. */
#define KV_READ_VALUE_BYTES_MAX ((size_t)(4 * NK_KIB))

/* Reads a record during kv_apply. Returns NK_WOULD_BLOCK if it must be fetched from disk first. A
 * value is truncated to KV_READ_VALUE_BYTES_MAX, so that the time and the memory for applying a
 * command do not depend on the sizes of the values that it reads. */
enum nk_err kv_read(struct kv *kv, const struct kv_key *key, struct lsm_entry *out_entry,
                    struct nk_buf *out_value);

/* Reads a record like kv_read, but does not truncate its value. */
enum nk_err kv_read_whole(struct kv *kv, const struct kv_key *key, struct lsm_entry *out_entry,
                          struct nk_buf *out_value);

/* If a list of keys starts with this 16-bit number, the rest is for keyspace_plan_deferred. */
#define KV_DEFERRED_PLAN 0

/* Appends a key to a list that can be passed to kv_reader_fetch. */
void kv_key_list_add(struct nk_buf *keys, const struct kv_key *key);

/* Writes a record and updates the highest expiry time. User keys are written through change.h. */
void kv_write(struct kv *kv, const struct lsm_record *record);

static inline void kv_report_change(const struct kv *kv, const struct kv_change *change)
{
    if (kv->observer.changed != NULL) {
        kv->observer.changed(kv->observer.ctx, change);
    }
}

/* Commits all records up to `version` to the tree, together with the current state image. */
void kv_commit(struct kv *kv, struct lsm_sequence version);

/* Decodes the keyspaces' part of the state image of a tree that has no state machine, such as a
 * backup. Returns zeros if the image has no such part. */
struct kv_keyspaces kv_keyspaces_of_tree(const struct lsm_db *db);
