#pragma once

/* The key-value state machine of one shard. It applies the commands of the Raft log to the LSM tree
 * in order, and returns a result for each. The same commands produce the same records on every
 * replica.
 *
 * Keys expire according to log time, a clock that advances in real time but does not follow the
 * wall clock. The leader stamps each command with the log time, and the state machine's time is the
 * highest stamp that it has applied. When a leader finds that a key is past its expiry time, it
 * commits a CLOCK command before reporting the key as missing, so that the key cannot reappear
 * under a later leader.
 *
 * A session stores the result of a command that has an idempotency key. It is written to the same
 * tree, atomically with the command's effect, and compaction removes it after it has expired.
 *
 * All functions must be called on the event loop thread unless their comments say otherwise. */

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/key_range.h"
#include "common/base/limits.h"
#include "services/shardhost/engine/kv/footprint.h"
#include "services/shardhost/engine/kv/keyspace/keyspace.h"
#include "services/shardhost/engine/lsm/lsm.h"

/* The first byte of the tree keys of sessions. It must be the engine's `ephemeral_prefix`. */
#define KV_SESSION_PREFIX 's'

enum kv_op : uint8_t {
    /* The request is a norikv.v1.PutRequest. */
    KV_OP_PUT = 1,
    /* The request is a norikv.v1.DeleteRequest. */
    KV_OP_DELETE = 2,
    /* This operation has no request and only advances log time. */
    KV_OP_CLOCK = 3,
    /* The request is a norikv.internal.v1.RestoreCommand. */
    KV_OP_RESTORE = 4,
    /* The request is a norikv.v1.IncrementRequest. */
    KV_OP_INCREMENT = 5,
    /* The request is a norikv.v1.TxnRequest that contains no gets. */
    KV_OP_TXN = 6,
    /* The request comes from kv_sweep_plan. */
    KV_OP_SWEEP = 7,

    /* Restarts the digest at this entry. It has no request, and only 0.10.0 proposed it. */
    KV_OP_RESTART_DIGEST = 8,

    /* The request comes from kv_divergence_request_encode. */
    KV_OP_DIVERGENCE = 9,

    /* The request is a norikv.v1.TouchRequest. */
    KV_OP_TOUCH = 10,

    /* The request is a norikv.internal.v1.KeyspaceWrite. */
    KV_OP_KEYSPACE = 11,
};

/* A log time, paired with the leader's wall clock at the same instant. */
struct kv_time {
    uint64_t log_ms;

    /* Milliseconds since the Unix epoch. */
    uint64_t wall_ms;
};

/* The values that the leader chooses when it proposes a command. They are stored in the log entry
 * so that all replicas use the same values. */
struct kv_stamp {
    struct kv_time time;

    /* The lifetime of the session that the command creates. */
    uint64_t session_ttl_ms;

    /* Marks a command in format version 3, which is applied exactly as release 0.10.0 applies it.
     * A leader proposes such a command only while the cluster is read-only. */
    bool uses_0_10_format;
};

/* Appends a command to `out`, consisting of a header (FORMAT.md) and the unmodified client
 * request. */
void kv_command_encode(enum kv_op op, const struct kv_stamp *stamp, struct nk_bytes request,
                       struct nk_buf *out);

/* Returns whether the payload begins with the header of a command of type `op`. */
bool kv_command_has_op(struct nk_bytes payload, enum kv_op op);

/* Advances *last to the timestamp of the command in `payload`, unless that timestamp is earlier
 * than *last. Does nothing if the payload is not a command. */
void kv_time_follow(struct kv_time *last, struct nk_bytes payload);

/* Initializes an arena for decoding requests. All state machines on a thread share one arena, which
 * keeps it in the CPU cache and reduces the memory used per shard. */
void kv_arena_init(struct nk_arena *arena);

enum kv_change_type {
    KV_CHANGE_PUT,
    KV_CHANGE_DELETE,
    /* The key's TTL has run out. The key is not live, but it may already have been absent. */
    KV_CHANGE_EXPIRE,
    /* Earlier changes no longer describe the contents of the shard. Every step of a full restore
     * reports this change, which has no key. */
    KV_CHANGE_RESET,
};

/* A change of a user key. A touch, a failed condition, a retry and the deletion of a missing key
 * are not changes. All replicas report the same changes in the same order. */
struct kv_change {
    enum kv_change_type type;

    /* The term and index of the log entry that made the change. */
    struct lsm_sequence version;
    struct nk_bytes key;

    /* For KV_CHANGE_PUT, the value and its remaining lifetime at the time of the change. A `ttl_ms`
     * of 0 means that the key never expires. */
    struct nk_bytes value;
    uint64_t ttl_ms;
};

/* Receives the changes during kv_apply, once the entry can no longer fail. The functions borrow
 * their arguments and must not call the state machine. Either may be NULL. */
struct kv_observer {
    void (*changed)(void *ctx, const struct kv_change *change);
    void *ctx;

    /* Called for every command of a keyspace, and again for each lease that it changes. */
    kv_lease_function *keyspace_changed;
};

struct kv_options {
    uint32_t shard;

    /* The Raft ID of the replica that runs the state machine. */
    uint64_t replica;

    /* An arena that was initialized with kv_arena_init. It must outlive the state machine. */
    struct nk_arena *arena;
};

struct kv;

/* Opens the state machine on `db`, which must outlive it. Returns NK_CORRUPT if the state image is
 * malformed, belongs to another shard, or has an earlier log time than the tree, and
 * NK_FORMAT_TOO_NEW if a newer version wrote it. */
enum nk_err kv_open(struct lsm_db *db, const struct kv_options *options, struct kv **out_kv);
void kv_close(struct kv **kv);

/* Reports all later changes to `observer`. */
void kv_set_observer(struct kv *kv, struct kv_observer observer);

/* Returns whether the state machine has applied a command or was opened on an LSM tree with a
 * stored log position. No-op entries are not considered commands. Once the function has returned
 * true, it always returns true. */
bool kv_is_written(const struct kv *kv);

/* Advances the state machine to `position` without applying any entries or accessing the disk.
 * kv_is_written must be false, which is checked with an assertion, and the caller must ensure that
 * no entry up to `position` is a command. */
void kv_skip_to(struct kv *kv, struct lsm_sequence position);

/* Describes a valid request to the leader that is about to propose it. It points into the packed
 * request and the shared arena, so it is valid only until a state machine decodes another request
 * or command. */
struct kv_request {
    enum kv_op op;

    /* Whether the request has a put, an increment or records to restore. Always false for
     * KV_OP_KEYSPACE, because only applying a transaction shows whether it selects a put. */
    bool adds_data;

    /* Whether the request has a touch. Otherwise, kv_rewrite_bytes returns 0. */
    bool has_touch;

    /* The shortest TTL that a touch of the request sets. It is 0 if a touch removes a TTL. */
    uint64_t touch_ttl_ms;

    /* Whether every touch of the request expects a version. */
    bool touches_name_versions;

    /* Whether the request imports a chunk of a keyspace. */
    bool is_chunk;

    /* The request's `retry_until_ms` field, or 0. The state machine ignores the field, because the
     * leader enforces it and derives the stamp from it. */
    uint64_t retry_until_ms;

    /* The decoded fields, which are private to the state machine. */
    const struct kv_command *command;

    /* The key of each operation, or the name of the keyspace that the request writes or imports. */
    size_t key_count;
    struct nk_bytes keys[NK_TXN_OPS_MAX];
};

/* Decodes and validates a request. This must succeed before the request is proposed, because a
 * command that cannot be decoded stops the shard on every replica. Returns NK_INVALID if the
 * request is malformed or exceeds the limits in common/base/limits.h, or if a transaction writes a
 * key twice. */
enum nk_err kv_request_decode(struct kv *kv, enum kv_op op, struct nk_bytes packed,
                              struct kv_request *out_request);

/* Validates a request like kv_request_decode, for a caller that needs no description. */
enum nk_err kv_request_check(struct kv *kv, enum kv_op op, struct nk_bytes packed);

/* Checks whether the records that kv_apply will read at log time `time_ms` are in memory. These are
 * the records of the request's keys and of its session.
 *
 * Returns NK_WOULD_BLOCK if some records are not in memory, and replaces the contents of *out_keys
 * with their keys. The caller should then run kv_reader_fetch on a worker before proposing the
 * request, because otherwise this command and all later ones would wait for the read during
 * apply. */
enum nk_err kv_prefetch(struct kv *kv, const struct kv_request *request, uint64_t time_ms,
                        struct nk_buf *out_keys);

/* Returns an approximate upper bound on the number of records that applying the request will read
 * or write. Does not read from disk. */
size_t kv_record_bound(struct kv *kv, const struct kv_request *request);

/* Estimates the size of the values that the request's touches will rewrite, without reading from
 * disk. A value that is not in memory counts with the maximum size. Commands that have not been
 * applied are ignored. */
size_t kv_rewrite_bytes(struct kv *kv, const struct kv_request *request);

/* Returns whether all existing keys that the request touches are known to expire before the log
 * time `time_ms`. Like kv_rewrite_bytes, it does not read from disk. */
bool kv_touched_keys_expire_before(struct kv *kv, const struct kv_request *request,
                                   uint64_t time_ms);

/* The operations on a single key. The values are stored in sessions. */
enum kv_key_op_type {
    KV_KEY_PUT = 1,
    KV_KEY_DELETE = 2,
    KV_KEY_INCREMENT = 3,
    KV_KEY_CHECK = 4,
    KV_KEY_TOUCH = 5,
};

/* The maximum total size of the values whose keys one command touches. Every replica copies these
 * values into a memtable. The limit affects results, so it is part of the command format. */
#define KV_TOUCHED_BYTES_MAX ((size_t)(2 * NK_MIB))

/* Whether an operation allows its command to succeed. The values are stored in sessions. */
enum kv_op_status {
    KV_STATUS_OK = 0,
    /* The key does not have the expected version. */
    KV_STATUS_MISMATCH = 1,
    /* The key exists, but was expected not to. */
    KV_STATUS_EXISTS = 2,
    /* The key is missing, but a check without an expected version, or a put with `keep_ttl` and no
     * TTL for a new key, requires it. */
    KV_STATUS_MISSING = 3,
    /* The value to increment is not a signed 64-bit decimal integer. */
    KV_STATUS_NOT_INTEGER = 4,
    /* The sum does not fit in a signed 64-bit integer. */
    KV_STATUS_OVERFLOW = 5,
    /* The values of the touched keys exceed KV_TOUCHED_BYTES_MAX. */
    KV_STATUS_TOO_LARGE = 6,
};

/* The result of an increment, or of one operation of a transaction. */
struct kv_op_result {
    enum kv_key_op_type type;
    enum kv_op_status status;

    /* The operation's if_match, or {0,0}. */
    struct lsm_sequence expected;

    /* For a touch, or if the command failed, the key's current version, or {0,0} if the key does
     * not exist. */
    struct lsm_sequence found;

    /* If the command succeeded, whether a delete removed a live key. */
    bool tombstoned;

    /* If the command succeeded, the value of a counter after an increment, and the counter's
     * remaining lifetime, which is 0 if it never expires. */
    int64_t counter;
    uint64_t ttl_ms;
};

/* Evaluates the condition of a put, delete, touch or check from the `type`, `expected` and `found`
 * fields of its result. Thread-safe. */
enum kv_op_status kv_evaluate_condition(const struct kv_op_result *result, bool has_if_match);

struct kv_result {
    /* NK_OK, NK_CONFLICT or NK_EXISTS for a command that was evaluated. NK_INVALID if the
     * idempotency key belongs to a different request or the request exceeds the size limits, and
     * the result of kv_phase_error if the shard is closed. */
    enum nk_err err;

    /* For NK_OK, the version of the write. A retry gets the version of the first attempt. For
     * KV_OP_TOUCH, it is the version of the key, or {0,0} if the key does not exist. */
    struct lsm_sequence version;

    /* For a put, delete or touch with NK_CONFLICT or NK_EXISTS, the key's current version, or {0,0}
     * if the key does not exist. */
    struct lsm_sequence found;

    /* For a put, delete or touch with NK_CONFLICT, the version that the command expected. It is
     * {0,0} if a put failed with KV_STATUS_MISSING. */
    struct lsm_sequence expected;

    /* Whether a delete removed a live key. */
    bool tombstoned;

    /* Whether this is the stored result of an earlier attempt. */
    bool replayed;

    /* For a restore, the number of keys that were imported. */
    uint32_t written;

    /* The size of the records that touches have rewritten, or that a keyspace has received. The
     * size of the log entry does not reflect it. */
    size_t rewritten_bytes;

    /* For a KV_OP_KEYSPACE command with NK_OK, the argument for kv_query_of_write. It is valid as
     * long as `ops`. */
    const struct keyspace_outcome *keyspace;

    /* The name of that command's keyspace, which is valid equally long. Otherwise empty. */
    struct nk_bytes keyspace_name;

    /* That command's packed request, which is valid as long as the command, two of its fields, the
     * ID of its keyspace, and what remains to be done. */
    struct nk_bytes keyspace_request;
    uint32_t keyspace_command;
    uint64_t keyspace_instance;
    uint64_t keyspace_id;
    enum kv_keyspace_progress keyspace_progress;

    /* For an increment or a transaction that was evaluated, the result of each operation. `err` is
     * NK_CONFLICT if any operation failed. The array is valid until the next call to a state
     * machine that uses the same arena. */
    const struct kv_op_result *ops;
    size_t op_count;
};

/* Applies the committed log entry at `version` and commits it to the tree. No-op entries must be
 * applied too, with an empty payload. The state is unchanged unless the call returns NK_OK.
 *
 * Returns NK_WOULD_BLOCK if a required record is not in memory, and appends its key to *out_keys,
 * which must be empty. For a keyspace, it appends the whole request, which the worker evaluates.
 * The caller must run kv_reader_copy on a worker, pass the copies to kv_provide_records, and retry.
 * Each retry gets further, regardless of the size of the block cache. If `out_keys` is NULL, the
 * record is read from disk instead. NK_BUSY means that the process is out of file descriptors or
 * kernel memory, and the call can be retried later.
 *
 * After NK_CORRUPT, NK_FORMAT_TOO_NEW or NK_IO, the shard must stop, because skipping an entry
 * would make the replicas diverge. */
enum nk_err kv_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes payload,
                     struct nk_buf *out_keys, struct kv_result *out_result);

/* Appends the keys of the uncached records that a later command will probably read, so that one
 * fetch can serve several commands. */
void kv_prefetch_command(struct kv *kv, struct nk_bytes payload, struct nk_buf *out_keys);

/* Returns the number of keys in a list that kv_prefetch_command has built. */
size_t kv_key_list_count(struct nk_bytes keys);

/* Returns the highest timestamp of all applied commands, or {0,0} if no command has been
 * applied. */
struct kv_time kv_time(const struct kv *kv);

/* Returns the highest expire_at_ms of all records ever written, or 0 if no record had an expiry
 * time. */
uint64_t kv_expire_max_ms(const struct kv *kv);

/* A hash of all log entries from index `first` onward, and of their results. Replicas with the same
 * `first` must have the same hash at the same index, or else they have diverged. */
struct kv_digest {
    uint64_t first;
    uint64_t hash;
};
struct kv_digest kv_digest(const struct kv *kv);

/* Estimates the number of user keys from the current shape of the tree, whose count also includes
 * the records of the expiration index and of keyspaces. */
uint64_t kv_user_key_count(const struct kv *kv, const struct lsm_shape *shape);

struct kv_value {
    struct lsm_sequence version;

    /* The log time at which the key expires, or 0 if it never expires. */
    uint64_t expire_at_ms;
};

/* Reads the live value of `key` at the current log time. Returns NK_NOT_FOUND if the key is
 * missing, deleted or expired. With LSM_MEMORY, may return NK_WOULD_BLOCK, in which case the caller
 * should repeat the read on a worker with a kv_reader. `out_bytes` may be NULL. */
enum nk_err kv_get(struct kv *kv, struct nk_bytes key, enum lsm_reach reach,
                   struct kv_value *out_value, struct nk_buf *out_bytes);

/* A snapshot for reads that may block on disk I/O. It must be acquired and released on the event
 * loop thread, but can be read from any thread. Releasing it may start the compaction of the dead
 * records that its reads have skipped. */
struct kv_reader {
    struct lsm_snapshot *snapshot;
    uint64_t time_ms;
    struct kv_keyspaces keyspaces;
};
void kv_reader_acquire(struct kv *kv, struct kv_reader *out_reader);
void kv_reader_release(struct kv_reader *reader);
enum nk_err kv_reader_get(const struct kv_reader *reader, struct nk_bytes key,
                          struct kv_value *out_value, struct nk_buf *out_bytes);

/* Loads the records that kv_prefetch or kv_prefetch_command requested into the block cache. Returns
 * the first read error, if any. */
enum nk_err kv_reader_fetch(const struct kv_reader *reader, struct nk_bytes keys);

/* Appends copies of the records that kv_apply requested to `out_records`. Returns the first read
 * error, if any. */
enum nk_err kv_reader_copy(const struct kv_reader *reader, struct nk_bytes keys,
                           struct nk_buf *out_records);

/* Makes the result of kv_reader_copy available to kv_apply until an entry has been applied. No
 * entry may have been applied since the reader was acquired. Leaves `records` empty. */
void kv_provide_records(struct kv *kv, struct nk_buf *records);

/* Determines whether the shard has any live key or any keyspace, scanning until it finds one. May
 * be called on any thread. Returns NK_BUSY or a read error on failure. */
enum nk_err kv_reader_has_keys(const struct kv_reader *reader, bool *out_has);

/* ---- Records (records.c) ----
 *
 * Replicas at the same log index have the same live records, regardless of their compactions. These
 * functions block on disk I/O, and may be called on any thread. */

struct kv_record {
    /* The key in the tree, whose first byte is the key space (FORMAT.md, "Records"). */
    struct nk_bytes key;
    struct nk_bytes value;
    struct lsm_sequence version;
    uint64_t expire_at_ms;

    /* False for a tombstone or an expired record, which another replica may have dropped. */
    bool live;
};

/* An iterator over all key spaces, which reads the tables and bypasses the block cache. */
struct kv_records {
    struct lsm_iter *iter;
    uint64_t time_ms;

    /* An estimate of the uncompressed size of the records that have been passed. */
    uint64_t read_bytes;
};

/* Opens an iterator at the tree key `start`, which may be empty. `reader` must outlive it. */
void kv_records_open(const struct kv_reader *reader, struct nk_bytes start,
                     struct kv_records *out_records);

/* Closes the iterator. A zeroed struct is also accepted. */
void kv_records_close(struct kv_records *records);

/* Returns the newest record of the next key, which is valid until the next call. Returns
 * NK_NOT_FOUND at the end, or an error of lsm_iter_next. */
enum nk_err kv_records_next(struct kv_records *records, struct kv_record *out_record);

/* Returns the hash of a live record. The data hash of a replica starts at 0, and is the `seed` for
 * each of its live records in turn. */
uint64_t kv_record_hash(const struct kv_record *record, uint64_t seed);

/* ---- Divergence (divergence.c) ---- */

/* Returns false if the state may be a copy of another replica, and would then repeat any error of
 * that replica. That includes every state that version 0.10.0 has written. */
bool kv_is_independent(const struct kv *kv);

/* Records that a snapshot has replaced the state, or that a comparison of the data has shown that
 * the copy did not inherit an error. */
void kv_set_independent(struct kv *kv, bool independent);

/* The values are stored in the state image. */
enum kv_divergence_state {
    KV_DIVERGENCE_NONE = 0,
    /* The replicas differ, and it is not known which of them are correct. */
    KV_DIVERGENCE_UNRESOLVED = 1,
    /* The divergence was resolved in favor of other replicas, so this one must be rebuilt. */
    KV_DIVERGENCE_REBUILD = 2,
};

struct kv_divergence {
    enum kv_divergence_state state;

    /* The index of the last entry that resolved a divergence, or 0. Digests that end before this
     * index are obsolete. */
    uint64_t resolved_index;

    /* The index of the last KV_OP_DIVERGENCE command that took effect, or 0. */
    uint64_t command_index;
};
struct kv_divergence kv_divergence(const struct kv *kv);

/* Updates *divergence as if the command in `payload` were applied at `index`. Ignores all commands
 * except well-formed KV_OP_DIVERGENCE commands, and does not change the state machine. */
void kv_divergence_follow(const struct kv *kv, uint64_t index, struct nk_bytes payload,
                          struct kv_divergence *divergence);

#define KV_REBUILD_REPLICAS_MAX ((size_t)16)

struct kv_divergence_request {
    /* The last index of the digests on which the request is based. The command yields NK_CONFLICT
     * if they are obsolete, so that two decisions cannot discard each other's replicas. */
    uint64_t compared_index;

    /* If false, the request only records that the replicas differ. */
    bool resolved;

    /* If the divergence is resolved, the IDs of the replicas that must be rebuilt. */
    uint64_t rebuild[KV_REBUILD_REPLICAS_MAX];
    size_t rebuild_count;
};

/* Appends the request of a KV_OP_DIVERGENCE command to `out`. */
void kv_divergence_request_encode(const struct kv_divergence_request *request, struct nk_buf *out);

/* ---- Restores (restore.c) ---- */

enum kv_phase {
    /* The shard serves clients. */
    KV_PHASE_OPEN = 0,
    /* The shard rejects client requests because a restore is in progress. */
    KV_PHASE_CLOSED = 1,
    /* The shard rejects client requests, and the restore has already changed its contents. */
    KV_PHASE_FILLING = 2,
    /* A recovery has closed the shard, and no restore has changed its contents since. */
    KV_PHASE_AWAITING = 3,
};

/* Returns NK_OK for KV_PHASE_OPEN, and otherwise the error with which clients are rejected. */
static inline enum nk_err kv_phase_error(enum kv_phase phase)
{
    return phase == KV_PHASE_OPEN       ? NK_OK
           : phase == KV_PHASE_AWAITING ? NK_AWAITING_RESTORE
                                        : NK_RESTORING;
}

struct kv_restore {
    enum kv_phase phase;

    /* Whether a restore has completed on this shard, or an operator has accepted the shard. */
    bool restored;

    /* The ID of the last restore operation that changed the phase, or 0. */
    uint64_t operation;

    /* A hash that identifies the backup used by that operation. */
    uint64_t backup;

    /* In KV_PHASE_AWAITING, the end of the log that the recovery found, and the wall clock time of
     * its last command. The log itself continues in a higher term, so only this position can be
     * compared with backups. */
    struct lsm_sequence survivor;
    uint64_t survivor_wall_ms;
};
struct kv_restore kv_restore(const struct kv *kv);

/* Changes *restore as applying the command in `payload` would. Decodes the command in `arena`,
 * which must have been initialized with kv_arena_init. Ignores a malformed command. */
void kv_restore_follow(struct kv_restore *restore, struct nk_bytes payload, struct nk_arena *arena);

/* An iterator over the live records of a tree, used to restore from a backup. It returns the keys
 * in order, followed by the sessions and the keyspaces. It blocks on disk I/O and may be used by
 * one thread at a time. */
struct kv_export;

struct kv_exported {
    struct nk_bytes key;
    struct nk_bytes value;

    /* The remaining time to live, or 0 if the record never expires. */
    uint64_t ttl_ms;
    bool session;

    /* For a session, the hash of the routing key of the session's command. The hash determines
     * the shard to which the session belongs (see nk_jump_hash). */
    uint64_t key_hash;

    /* Set for a chunk of a keyspace (see RestoredRecord.keyspace), with the number of its keys. */
    bool keyspace;
    size_t keyspace_key_count;
};

/* Opens an export of the keys in [start, limit), where an empty key means unbounded. Sessions and
 * keyspaces are included only if `whole_shard` is set. `db` must outlive the export. */
void kv_export_open(struct lsm_db *db, struct nk_bytes start, struct nk_bytes limit,
                    bool whole_shard, struct kv_export **out_export);

/* Returns whether a recovery or a restore may have lost keyspaces of the shard. */
bool kv_may_lack_keyspaces(const struct lsm_db *db);

/* Opens an export that returns only the chunks of the keyspace `name`, which it borrows. */
void kv_export_open_keyspace(struct lsm_db *db, struct nk_bytes name,
                             struct kv_export **out_export);
void kv_export_close(struct kv_export **export);

/* Returns the next record that is live at `time_ms` or at the tree's log time, whichever is later.
 * The record is valid until the next call. Returns NK_NOT_FOUND at the end. */
enum nk_err kv_export_next(struct kv_export *export, uint64_t time_ms,
                           struct kv_exported *out_record);

/* ---- Scans (scan.c) ----
 *
 * A scan merges the user keys of several shards into one page, in bytewise order.
 *
 * The work is divided into slices, so that the caller can share a worker thread with other jobs. It
 * is measured in units: reading a record or seeking in a shard costs one unit, plus one unit for
 * every 2 KiB that it loads. kv_scan_run may be called on any thread, and the other functions must
 * be called on the event loop thread. */

/* The snapshot of one shard. */
struct kv_scan_source {
    struct kv_reader reader;

    /* The log time against which expiry is checked. It is initially reader.time_ms, and the
     * caller may increase it before the scan runs. */
    uint64_t now_ms;

    /* Set by the scan if it omitted a key that has expired at `now_ms`, but not yet at
     * reader.time_ms. Such an expiration has not been replicated. */
    bool omitted_live_key;

    /* Set by the scan if reading this shard failed. */
    bool failed;
};

struct kv_scan_options {
    /* The bounds are copied. */
    struct nk_key_range range;
    bool reverse;
    bool keys_only;

    /* Set for every page but the first. Another page is then likely to follow, so the blocks at
     * which this page ends are retained in the cache. */
    bool continued;

    /* The page ends with the record at which it reaches one of these limits, so it always includes
     * at least one record. The initial seeks do not count toward `work_max`. */
    size_t items_max;
    size_t bytes_max;
    size_t work_max;

    /* The memory that the open iterators may hold. Further iterators are closed, and are reopened
     * when their next key is due. */
    size_t iterator_bytes_max;

    /* The number of memtables and sorted runs after which kv_scan_add stops probing. */
    size_t probed_runs_max;
};

struct kv_scan;

/* Creates a scan of up to `shard_count` shards. */
void kv_scan_open(const struct kv_scan_options *options, size_t shard_count,
                  struct kv_scan **out_scan);

/* Adds up to NK_WARM_GROUP_MAX shards before the scan runs, and takes their snapshots. Sets
 * out_sources[i] to a source that belongs to the scan, or to NULL without taking a snapshot if
 * kvs[i] is NULL or is found to have no key in the range. */
void kv_scan_add(struct kv_scan *scan, struct kv *const *kvs, size_t count,
                 struct kv_scan_source **out_sources);

/* Adds a shard from an earlier snapshot instead, and takes ownership of `reader`. Its time need not
 * have been replicated. Returns a source that belongs to the scan. */
struct kv_scan_source *kv_scan_add_reader(struct kv_scan *scan, struct kv_reader reader);

/* Releases the snapshots, and reports the dead records that the scan has skipped to the shards'
 * trees. The scan cannot run afterward, but its page and sources remain valid. */
void kv_scan_release(struct kv_scan *scan);

/* Releases and frees the scan, and sets *scan to NULL. Does nothing if *scan is NULL. */
void kv_scan_close(struct kv_scan **scan);

/* Performs about `work` units of work, and blocks on disk I/O. Returns NK_OK if the page is
 * complete, or NK_WOULD_BLOCK if the function must be called again. Any other result is an error of
 * lsm_iter_next, and ends the scan. */
enum nk_err kv_scan_run(struct kv_scan *scan, size_t work);

/* Tries to complete the page within `work` units and without disk I/O. Returns false if that is not
 * possible, in which case kv_scan_run starts from the beginning. */
bool kv_scan_run_in_memory(struct kv_scan *scan, size_t work);

/* A complete page. The bytes belong to the scan. */
struct kv_scan_page {
    /* A packed norikv.v1.ScanResponse without a token. */
    struct nk_bytes items;

    /* The last key that was examined, or empty if the scan has reached the end of the range. */
    struct nk_bytes last_key;

    /* The number of records that were examined, including deleted, expired and overwritten
     * records, and the number of those dead records. */
    size_t record_count;
    size_t skipped_count;

    /* The number of shards that had to be searched. */
    size_t searched_count;
};

/* Returns the page after it has been completed. */
struct kv_scan_page kv_scan_page(const struct kv_scan *scan);

/* ---- Sweeps (sweep.c) ----
 *
 * Every write with a TTL adds a record to the shard's *expiration index*, which is ordered by
 * expiration time. A *sweep* is a command that removes a bounded number of those records and
 * reports the keys that have expired. The leader plans it from a snapshot on a worker, so that
 * applying it does not have to search the index.
 *
 * A write does not remove the index record of the value that it replaces, because it would have to
 * read that value first. Such a record is *obsolete*. It is removed without an event when it is
 * due, or earlier by a sweep that *prunes* the index.
 *
 * Compaction retains an expired key until its index record has been removed, so an index record
 * whose key is missing is always obsolete. */

/* The maximum number of index records that one sweep removes. */
#define KV_SWEEP_RECORDS_MAX ((size_t)1024)

/* The key of an index record. Records are numbered in the order in which they were added. */
struct kv_index_position {
    uint64_t expire_at_ms;
    uint64_t serial;
};

/* Returns the number of records in the expiration index. */
uint64_t kv_index_record_count(const struct kv *kv);

/* Returns a lower bound on the expiration times in the index, or UINT64_MAX if the index is empty.
 * Once that time has passed, a sweep is needed to let compaction drop expired records. */
uint64_t kv_index_due_ms(const struct kv *kv);

/* Returns the latest expiration time that precedes all index records in a state image. This
 * function must be the engine's `expiry_limit_ms`. */
uint64_t kv_expiry_limit_ms(struct nk_bytes image);

enum kv_sweep_goal {
    /* Remove the records that are due. */
    KV_SWEEP_EXPIRE,
    /* Remove obsolete records, whether or not they are due. */
    KV_SWEEP_PRUNE,
};

struct kv_sweep {
    /* The caller sets these fields before kv_sweep_begin. `now_ms` is the current log time.
     * KV_SWEEP_PRUNE ignores the records before `start`. */
    enum kv_sweep_goal goal;
    uint64_t now_ms;
    struct kv_index_position start;

    /* kv_sweep_plan sets these fields. `request` is the request of a KV_OP_SWEEP command, whose
     * stamp must not be earlier than `now_ms`. It is empty if there is nothing to propose. */
    struct nk_buf request;
    size_t examined_count;
    size_t removed_count;

    /* The position at which the plan stopped, because the record there is not due or a limit was
     * reached. Its time is UINT64_MAX at the end of the index. */
    struct kv_index_position next;

    /* Whether a limit was reached before the goal, so that another sweep should follow. */
    bool has_more;

    /* The state of the shard at kv_sweep_begin. These fields are private. */
    struct kv_reader reader;
    uint64_t applied;
    uint64_t added_total;
    uint64_t removed_total;
    struct kv_index_position cursor;
};

/* Takes a snapshot of the shard. The caller must release it with kv_sweep_end, which also frees
 * `request`. */
void kv_sweep_begin(struct kv *kv, struct kv_sweep *sweep);
void kv_sweep_end(struct kv_sweep *sweep);

/* Reads a bounded part of the index and of the keys that it names. The planned command has no
 * effect, and yields NK_CONFLICT, if another sweep has removed records since the snapshot.
 *
 * Returns NK_BUSY if the process is out of file descriptors or kernel memory, or NK_CORRUPT or
 * NK_IO. Blocks on disk I/O, and may be called on any thread. */
enum nk_err kv_sweep_plan(struct kv_sweep *sweep);

/* ---- Warming (common/base/warm.h) ---- */

/* Warms the state machine's own fields, but not its LSM tree. */
void kv_warm(const struct kv *kv);

/* Warms only the fields that kv_restore and kv_scan_add use. */
void kv_warm_scan(const struct kv *kv);

/* Warms the memtable for keys[i] in kvs[i], for up to NK_WARM_GROUP_MAX keys. */
void kv_warm_keys(const struct kv *const *kvs, const struct nk_bytes *keys, size_t count);

/* Warms the memtable for the key and the session of commands[i] in kvs[i], for up to
 * NK_WARM_GROUP_MAX commands. Commands that are malformed or have no key are harmless. */
void kv_warm_commands(const struct kv *const *kvs, const struct nk_bytes *commands, size_t count);

/* Warms the memtable for up to NK_WARM_GROUP_MAX consecutive commands, on the assumption that they
 * put keys into the keyspace of the previous command. Other commands are harmless. */
void kv_warm_puts(const struct kv *kv, const struct nk_bytes *commands, size_t count);
