#pragma once

/* What the state machine keeps beside the records.  The state image (FORMAT.md), which goes with
 * each lsm_commit, has the part that survives a restart. */

#include "common/base/arena.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/shardhost/kv/kv.h"

/* An entry of the queue of sessions. */
struct kv_queue_entry {
    bool known; /* it has been read */
    uint64_t expire_at_ms;
    uint8_t key[NK_IDEMPOTENCY_KEY_BYTES_MAX];
    size_t key_size;
};

/* The queue of sessions, oldest first: the records of the tree with the places first..next-1. */
struct kv_queue {
    uint64_t first; /* <= next */
    uint64_t next;
    struct kv_queue_entry head; /* entry `first`; not part of the image */

    uint64_t checked; /* prefetch.c found the places before it in memory; not part of the image */
};

struct kv {
    struct lsm_db *db; /* borrowed */
    uint32_t shard;
    bool written;           /* see kv_is_written */
    struct kv_time time;    /* of the highest stamp applied */
    uint64_t expire_max_ms; /* see kv_expire_max_ms */
    struct kv_queue queue;
    struct kv_digest digest;
    struct kv_restore restore;
    uint64_t sessions_after_index; /* sessions of entries up to here are ignored: an injected bug */
    struct nk_arena *arena;        /* borrowed: the request of the command being applied */
    struct nk_buf scratch;         /* the session record being read */
    struct nk_buf *missing;        /* of kv_apply: the names of records that memory lacks */
};

/* The first byte of a record's key. */
enum kv_space {
    KV_SPACE_USER = 'k',
    KV_SPACE_QUEUE = 'q',
    KV_SPACE_SESSION = 's',
};

struct kv_key {
    uint8_t bytes[1 + NK_KEY_BYTES_MAX];
    size_t size;
};

static_assert(NK_IDEMPOTENCY_KEY_BYTES_MAX <= NK_KEY_BYTES_MAX, "a session's key fits");

/* `name` has at most NK_KEY_BYTES_MAX bytes (asserted). */
void kv_key_make(struct kv_key *key, enum kv_space space, struct nk_bytes name);

static inline struct nk_bytes kv_key_bytes(const struct kv_key *key)
{
    return nk_bytes_of(key->bytes, key->size);
}

/* Reads a record, for kv_apply: NK_WOULD_BLOCK if it has to be fetched first. */
NK_MUST_CHECK enum nk_err kv_read(struct kv *kv, const struct kv_key *key,
                                  struct lsm_entry *out_entry, struct nk_buf *out_value);

/* Adds a record to names that kv_reader_fetch takes. */
void kv_name_add(struct nk_buf *names, const struct kv_key *key);

/* Adds a record that may expire. */
void kv_write(struct kv *kv, const struct lsm_record *record);

/* Tells the tree that everything up to `version` is in it, with the image of this state. */
void kv_commit(struct kv *kv, struct lsm_sequence version);
