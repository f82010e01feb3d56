#pragma once

/* The model of the keys that the clients of mutators.c overwrite and delete. One instance describes
 * one shard, and fails the run when a response contradicts it.
 *
 * Each key has a set of possible states. Sending a mutation adds a state. An acknowledgment or a
 * read supersedes the states that it rules out. A restore adds the states that it may produce, and
 * a recovery revives the superseded states to which it may have returned. The next read therefore
 * reduces the set to one state again, unless the outcome of a mutation is still unknown.
 *
 * The client sends one request at a time, so the mutations are numbered in the order of their first
 * attempts. If the entry of mutation N survives a recovery, so does everything that the client knew
 * before it sent that mutation. The model therefore dates its knowledge by mutation numbers, which
 * it calls anchors, and needs no log position for a read. */

#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/swarm/swarm.h"

#define MODEL_KEY_SIZE   24

/* The value of a key that is missing. Any other value is the number of the put that wrote it. */
#define MODEL_MISSING    SIZE_MAX

/* The lifetime of the keys and the retry windows that do not end during a run. */
#define MODEL_DISTANT_MS (UINT64_C(3600) * 1000)

/* A put or a delete, with all of its attempts. */
struct mutation {
    /* The client sets the fields of this group. `retry_until_ms` is 0 if there is no window. */
    size_t key;
    bool deletes;
    bool idempotent;
    uint64_t ttl_ms;
    uint64_t retry_until_ms;

    /* The times of the first attempt and of the latest one. */
    uint64_t sent_us;
    uint64_t attempted_us;

    /* The last time at which the client learned that an attempt may have taken effect. */
    uint64_t active_us;

    /* The number of attempts that may still arrive at the shard. */
    size_t open_attempts;

    /* The version with which the mutation was acknowledged before the client sent the next request,
     * or zero, and whether it changed the key. */
    struct position acknowledged;
    bool changed;

    /* The version of the latest known execution, or zero. */
    struct position version;

    /* Set while the shard must have the idempotency record of that execution. */
    bool recorded;
    size_t recorded_anchor;

    /* Set once a recovery or a restore may have discarded an execution and its record. */
    bool repeatable;

    /* Set once a range restore has been requested from a backup with this value. */
    bool importable;
};

struct key_state {
    size_t value;

    /* The mutation that produces the state, or SIZE_MAX if it results from a restore or was
     * read. */
    size_t cause;

    /* The version of the value if `exact` is set, and otherwise a lower bound that it exceeds. */
    struct position version;
    bool exact;

    /* A lower bound for a version of an earlier term than `version`, which a recovery can commit.
     * An isolated leader appends an attempt in its old term, so the entry follows the surviving
     * entries, but may precede the entries that the lost nodes have committed. */
    struct position earlier_term_bound;

    /* The anchor and the time at which the state was superseded, or SIZE_MAX and UINT64_MAX. */
    size_t superseded_anchor;
    uint64_t superseded_us;
};

struct key_history {
    struct key_state *states;
    size_t count;
    size_t capacity;
};

/* The restore whose entries may still be committed. */
struct modeled_restore {
    /* NULL if there is no such restore. */
    const struct archived_shard *source;
    bool replaces;
    uint64_t requested_us;

    /* The anchor at which the restore failed, or SIZE_MAX while it is running. */
    size_t failed_anchor;
};

struct shard_model {
    struct swarm *swarm;
    uint32_t shard;

    /* The shard's hash tag, followed by "m". */
    char prefix[MODEL_KEY_SIZE - 8];
    struct mutation mutations[SWARM_WRITES_MAX];
    size_t count;
    struct key_history keys[SWARM_MUTABLE_KEYS];

    /* The highest version that has been acknowledged. */
    struct position latest;
    struct modeled_restore restore;

    /* Set by a recovery and by the end of a restore, because the pending request may have been
     * executed before or after that event. The client clears it when it starts a request. */
    bool disturbed;
};

/* A key as a read or an event has reported it. */
struct key_reading {
    size_t key;
    size_t value;
    struct position version;
    uint64_t ttl_ms;
};

static inline struct position position_of_version(const Norikv__V1__Version *version)
{
    return version != NULL ? (struct position){version->term, version->index}
                           : (struct position){0};
}

static inline bool position_equals(struct position a, struct position b)
{
    return a.term == b.term && a.index == b.index;
}

/* Format a key and a value into `out`. */
struct nk_bytes model_format_key(const struct shard_model *model, size_t key,
                                 char out[MODEL_KEY_SIZE]);
struct nk_bytes model_format_value(size_t value, char out[MODEL_KEY_SIZE]);

/* Decodes a key, and its value unless `missing` is set. Fails the run and returns false unless a
 * mutation has written that value to that key. */
bool model_decode(const struct shard_model *model, const Norikv__V1__KeyValue *item, bool missing,
                  struct key_reading *out_reading);

/* Records a new mutation and returns its number. The model must have fewer than SWARM_WRITES_MAX
 * mutations. */
size_t model_add(struct shard_model *model, struct mutation mutation);

/* Records that an attempt is being sent. */
void model_attempt_sent(struct shard_model *model, size_t number);

/* Checks and records an error. An attempt that the client cancels has the error NK_CANCELLED. */
void model_attempt_failed(struct shard_model *model, size_t number, enum nk_err err);

/* Checks and records an acknowledgment. `is_late` is set if the client has sent other requests
 * since the first attempt. `changed` is false for a delete that has found no key. */
void model_attempt_succeeded(struct shard_model *model, size_t number, bool is_late,
                             struct position version, bool changed);

/* Checks and records the result of a linearizable read. Must not be called if model->disturbed is
 * set. */
void model_read(struct shard_model *model, struct key_reading reading);

/* Returns whether the TTL of a value may have ended by now. */
bool model_may_have_expired(const struct shard_model *model, size_t value);

/* ---- watchers.c ---- */

/* Returns whether the shard's watcher is synced and has exactly these SWARM_MUTABLE_KEYS keys. */
bool watchers_have_copy(const struct swarm *swarm, uint32_t shard,
                        const struct key_reading *readings);
