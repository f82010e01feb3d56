#pragma once

/* The key-value state machine of one shard.  It applies the commands of the log, in order, to the
 * LSM tree, and gives each an answer.  The same commands give the same records on every replica.
 *
 * Log time decides whether a key has expired.  It advances by a millisecond each millisecond and
 * does not follow the wall clock: the leader stamps it into each command (../log_clock.h), and the
 * state machine is at the highest stamp applied so far.  A leader that finds a key past its time
 * first moves the state machine there with a CLOCK command, then answers "missing": so an expired
 * key cannot come back at a later leader.
 *
 * A session is the outcome of a command with an idempotency key.  It is written to the same tree,
 * in the same step as the effect, and ends after a time (log time) or when there are too many.
 *
 * Loop thread only. */

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/base/err.h"
#include "services/shardhost/lsm/lsm.h"

enum kv_op {
    KV_OP_PUT = 1,     /* request: norikv.v1.PutRequest */
    KV_OP_DELETE = 2,  /* request: norikv.v1.DeleteRequest */
    KV_OP_CLOCK = 3,   /* no request: only moves log time */
    KV_OP_RESTORE = 4, /* request: norikv.internal.v1.RestoreCommand */
};

/* A moment, as the leader of that moment knew it. */
struct kv_time {
    uint64_t log_ms;  /* log time */
    uint64_t wall_ms; /* its wall clock, ms since 1970 */
};

/* What the leader decides when it proposes; stored in the entry, so that all replicas agree. */
struct kv_stamp {
    struct kv_time time;
    uint64_t session_ttl_ms;    /* how long an idempotency key is remembered */
    uint32_t session_count_max; /* and how many of them per shard */
};

/* Appends the command to `out`: a header (FORMAT.md) and the client's request as it came. */
void kv_command_encode(enum kv_op op, const struct kv_stamp *stamp, struct nk_bytes request,
                       struct nk_buf *out);

/* Raises *last to the stamp of a command of the log, unless it is of an earlier moment.  Does
 * nothing for other payloads. */
void kv_time_follow(struct kv_time *last, struct nk_bytes payload);

/* For decoded requests.  All state machines of a thread share one, so that it stays in the
 * processor's cache and a shard costs less memory. */
void kv_arena_init(struct nk_arena *arena);

struct kv_options {
    uint32_t shard;
    struct nk_arena *arena; /* kv_arena_init; borrowed until kv_close */
};

struct kv;

/* `db` is borrowed until kv_close.  NK_CORRUPT: its state image is damaged, of another shard, or
 * behind the tree's time; NK_FORMAT_TOO_NEW. */
NK_MUST_CHECK enum nk_err kv_open(struct lsm_db *db, const struct kv_options *options,
                                  struct kv **out_kv);
void kv_close(struct kv **kv);

/* Returns whether the state machine has applied a command or was opened on a tree with a stored
 * position. No-op entries do not count. Once true, the result never changes. */
bool kv_is_written(const struct kv *kv);

/* Advances a state machine that is not written (asserted) to `position`. The caller guarantees that
 * no entry up to `position` is a command. Changes only memory. */
void kv_skip_to(struct kv *kv, struct lsm_sequence position);

/* Must return NK_OK before a request is proposed: a command in the log that cannot be decoded stops
 * the shard on every replica.  NK_INVALID: not a request of that operation, or beyond the limits of
 * common/base/limits.h. */
NK_MUST_CHECK enum nk_err kv_request_check(struct kv *kv, enum kv_op op, struct nk_bytes request);

/* kv_request_check, and whether memory has the records that kv_apply will look at: those of its key
 * and its session, and sessions that it will evict.
 *
 * NK_OK; NK_INVALID; NK_WOULD_BLOCK: *out_names (replaced) has the names of records that memory
 * lacks.  Have a worker call kv_reader_fetch before the request is proposed; else its apply and all
 * later ones wait for that. */
NK_MUST_CHECK enum nk_err kv_prefetch(struct kv *kv, enum kv_op op, const struct kv_stamp *stamp,
                                      struct nk_bytes request, struct nk_buf *out_names);

struct kv_result {
    /* NK_OK; NK_CONFLICT; NK_EXISTS; NK_INVALID: the idempotency key was used by another request,
     * or the request is beyond the hard limits; NK_RESTORING: the shard is closed. */
    enum nk_err err;
    struct lsm_sequence version;  /* NK_OK: of this write; of a retry: of the first attempt */
    struct lsm_sequence found;    /* NK_CONFLICT, NK_EXISTS: of the key; {0,0}: it is missing */
    struct lsm_sequence expected; /* NK_CONFLICT: what the command asked for */
    bool tombstoned;              /* delete: a live key was there */
    bool replayed;                /* a retry: this is the answer of the first attempt */
    uint32_t written;             /* restore: keys that were missing */
};

/* Applies one committed command of the log at `version`; also NOOP entries, with an empty payload.
 * Ends with lsm_commit.
 *
 * Returns NK_OK and *out_result; NK_WOULD_BLOCK: memory lacks a record, whose name was added to
 * *out_names: have a worker call kv_reader_fetch, then call it again; NK_BUSY: a record could not
 * be read for want of a file descriptor or kernel memory: call it again later; or a fault
 * (NK_CORRUPT: a command that no version of this code wrote; NK_FORMAT_TOO_NEW; NK_IO), after which
 * the shard must stop: skipping an entry would make replicas differ.  Unless it returns NK_OK,
 * nothing has changed.  With `out_names` NULL it reads from the disk what memory lacks. */
NK_MUST_CHECK
enum nk_err kv_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                     struct nk_buf *out_names, struct kv_result *out_result);

/* Adds the names of records that memory lacks and that the apply of a later command of the log will
 * probably look at, so that one fetch serves several. */
void kv_prefetch_command(struct kv *kv, struct nk_bytes payload, struct nk_buf *out_names);

/* The highest stamp applied; {0,0} before the first. */
struct kv_time kv_time(const struct kv *kv);

/* The highest expire_at_ms of all records ever written; 0: none expires.  UINT64_MAX in data that
 * version 0.1 began, which did not keep it. */
uint64_t kv_expire_max_ms(const struct kv *kv);

/* A hash of all entries since `first` and of their outcomes.  Replicas whose digests begin with the
 * same entry have the same hash at the same index, or one of them is wrong. */
struct kv_digest {
    uint64_t first; /* index */
    uint64_t hash;
};
struct kv_digest kv_digest(const struct kv *kv);

/* How many of the tree's records are about sessions and not about keys. */
uint64_t kv_session_record_count(const struct kv *kv);

struct kv_value {
    struct lsm_sequence version;
    uint64_t expire_at_ms; /* log time; 0: never */
};

/* The live value of `key` in log time.  NK_NOT_FOUND also for tombstones and expired keys.
 * NK_WOULD_BLOCK with LSM_MEMORY: take kv_reader and finish on a worker. */
NK_MUST_CHECK
enum nk_err kv_get(struct kv *kv, struct nk_bytes key, enum lsm_reach reach,
                   struct kv_value *out_value, struct nk_buf *out_bytes);

/* A get that goes to disk: acquire and release on the loop thread, get and fetch on any. */
struct kv_reader {
    struct lsm_snapshot *snapshot;
    uint64_t time_ms;
};
void kv_reader_acquire(struct kv *kv, struct kv_reader *out_reader);
void kv_reader_release(struct kv_reader *reader);
NK_MUST_CHECK
enum nk_err kv_reader_get(const struct kv_reader *reader, struct nk_bytes key,
                          struct kv_value *out_value, struct nk_buf *out_bytes);

/* Reads what kv_prefetch named, so that it is cached.  NK_OK, or a fault. */
NK_MUST_CHECK
enum nk_err kv_reader_fetch(const struct kv_reader *reader, struct nk_bytes names);

/* Whether any key is live.  Any thread; reads until it finds one.  NK_OK, NK_BUSY, or a fault. */
NK_MUST_CHECK enum nk_err kv_reader_has_keys(const struct kv_reader *reader, bool *out_has);

/* ---- Restores (restore.c) ---- */

enum kv_phase {
    KV_PHASE_OPEN = 0,    /* it serves clients */
    KV_PHASE_CLOSED = 1,  /* for a restore */
    KV_PHASE_FILLING = 2, /* and has imported records */
};

struct kv_restore {
    enum kv_phase phase;
    bool restored;      /* a restore has ended here */
    uint64_t operation; /* the last restore that changed the phase; 0: none */
    uint64_t backup;    /* which that one restores */
};
struct kv_restore kv_restore(const struct kv *kv);

/* The live records of a tree, for a restore: the keys in their order, then the sessions, oldest
 * first.  Any thread, one at a time; may block. */
struct kv_export;

struct kv_exported {
    struct nk_bytes key;
    struct nk_bytes value;
    uint64_t ttl_ms; /* what is left at the time of the call; 0: for ever */
    bool session;
    uint64_t key_hash; /* session: of its command's key (nk_jump_hash); 0: not known */
};

/* Keys from `start` on and before `limit`; empty: no bound.  `db` is borrowed until the close. */
void kv_export_open(struct lsm_db *db, struct nk_bytes start, struct nk_bytes limit,
                    bool with_sessions, struct kv_export **out_export);
void kv_export_close(struct kv_export **export);

/* The next record that is live at log time `time_ms`, or at the tree's if that is later; borrowed
 * until the next call.  NK_NOT_FOUND: the end; or a fault. */
NK_MUST_CHECK enum nk_err kv_export_next(struct kv_export *export, uint64_t time_ms,
                                         struct kv_exported *out_record);
