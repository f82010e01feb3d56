#pragma once

/* The part of the state machine's interface that concerns keyspaces. README.md describes the
 * design, and keyspace.proto the requests. Other libraries include this header through kv.h. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/base/text.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"
#include "services/shardhost/engine/lsm/lsm.h"

#include "outline.h"

struct kv;
struct kv_reader;
struct keyspace_outcome;

/* The time for which compacted revisions remain readable for the requests in progress. It affects
 * the records, so it is part of the command format. The shorter time applies if a disk needs the
 * space. It covers the next page or poll of a client that keeps up, and puts can wait that long. */
#define KV_COLLECTION_DELAY_MS       ((uint64_t)60000)
#define KV_EARLY_COLLECTION_DELAY_MS ((uint64_t)1000)

/* The part of the state image that all keyspaces of a shard share. */
struct kv_keyspaces {
    /* The last ID that was assigned, and its value when the shard was last closed. A restore writes
     * only to the keyspaces in between, which it has created itself. */
    uint64_t last_id;
    uint64_t closed_id;

    /* Every keyspace, including one that does not exist, is at least at the revision `floor`, and
     * is compacted up to it. No keyspace has had a revision above `highest_revision`. */
    int64_t floor;
    int64_t highest_revision;

    /* The number of live records that belong to keyspaces. */
    uint64_t record_count;

    /* The log time at which the floor was raised. No TTL is measured from an earlier time. */
    uint64_t floor_ms;

    /* The last ID at the last recovery. The keyspaces up to it may contain writes that were never
     * committed, so none of their keys appears older than the floor (keyspace_mod_revision). */
    uint64_t recovered_id;

    /* The number of deletions in progress, the disk space that is reserved for the admitted
     * deletions, and the space that the deletions in the phase KEYSPACE_MEASURED request. */
    uint64_t deletion_count;
    uint64_t deletion_bytes;
    uint64_t measured_bytes;

    /* Set once a recovery or a restore may have lost keyspaces. A name without a record then counts
     * as deleted, because its clients would take an empty keyspace for their own. */
    bool may_lack_keyspaces;
};

/* Returns whether the shard has ever stored a keyspace. */
bool kv_has_keyspaces(const struct kv *kv);

/* Returns whether the shard has a revision floor, or has had a keyspace since a restore last
 * cleared it. */
bool kv_has_revisions(const struct kv *kv);

/* Returns the index of the last entry that has raised the revision of any keyspace, or 0 if there
 * has been no such entry since kv_open. */
uint64_t kv_keyspace_change_index(const struct kv *kv);

/* Returns a mask with one bit, which several keyspaces may share. */
uint64_t kv_keyspace_bit(struct nk_bytes name);

/* Returns the bits of the keyspaces whose revision has risen since the previous call. */
uint64_t kv_take_changed_keyspaces(struct kv *kv);

/* Returns whether the history of a keyspace has been compacted since the previous call. */
bool kv_take_compaction(struct kv *kv);

/* Returns the net number of keys that have been added to the keyspaces since the state machine was
 * opened. The keys of a copy count once the copy has been published. */
int64_t kv_added_keyspace_key_count(const struct kv *kv);

/* Returns whether a keyspace or a copy has been discarded since the previous call. */
bool kv_take_discard(struct kv *kv);

/* Returns whether a keyspace has received its first write since the previous call. */
bool kv_take_first_write(struct kv *kv);

/* Returns the revision floor (struct kv_keyspaces), which rises with every restore and recovery. */
int64_t kv_revision_floor(const struct kv *kv);

/* ---- Deletions that span several commands (deletion.c) ---- */

/* The size of the records that the deletion of a key writes, apart from the copies of the key. */
#define KV_DELETED_KEY_BYTES ((size_t)128)

/* The states of a deletion, and the functions that change them:
 *
 *                keyspace_plan_deletion
 *     NOT_DELETING ----------------> MEASURING ---------------------------+
 *                                        | advance_deletion               |
 *                   reject_deletion      v                                | end_deletion,
 *         REJECTED <---------------- MEASURED                             | without keys
 *                                        | advance_deletion               |
 *                                        v          end_deletion          v
 *                                    DELETING ----------------------> COMPLETED
 *
 * One command can make several transitions. The values up to DELETING are stored, and must not
 * change. A deletion that is COMPLETED or REJECTED moves to the outcome of the command, and its
 * keyspace returns to NOT_DELETING. A deletion that exceeds KeyspaceWrite.deletion_bytes_max is
 * REJECTED without waiting for the end of its measurement. */
enum keyspace_deletion_phase : uint8_t {
    KEYSPACE_NOT_DELETING = 0,

    /* The keys are being counted, and none has changed. */
    KEYSPACE_MEASURING = 1,

    /* The deletion waits until the leader admits it, unless it is small. */
    KEYSPACE_MEASURED = 2,

    /* The events are being written to reserved space, so the deletion can no longer fail. */
    KEYSPACE_DELETING = 3,
    KEYSPACE_COMPLETED,

    /* The events would not fit on disk, and no key has changed. */
    KEYSPACE_REJECTED,
};

/* What remains to be done for the request of a command that has been applied. */
enum kv_keyspace_progress {
    KV_KEYSPACE_DONE,

    /* The command has had no effect, and must be proposed again after the current deletion. */
    KV_KEYSPACE_POSTPONED,

    /* The command has started a deletion. Its response is incomplete until a later command of the
     * same keyspace reports KV_KEYSPACE_DELETION_ENDED. */
    KV_KEYSPACE_DELETION_STARTED,
    KV_KEYSPACE_DELETION_ENDED,
};

/* These functions return the fields of struct kv_keyspaces. */
uint64_t kv_deletion_count(const struct kv *kv);
uint64_t kv_deletion_bytes(const struct kv *kv);
uint64_t kv_measured_bytes(const struct kv *kv);

/* Adds the outcome of a deletion's last command to the response of its first one. Returns false if
 * a restore or a recovery has intervened, so that the response cannot be completed. */
[[nodiscard]] bool kv_complete_deletion_response(const struct keyspace_outcome *outcome,
                                                 Norikv__Internal__V1__KeyspaceResponse *response);

/* ---- Inline values (inlining.c) ---- */

/* Specifies which heads of a keyspace contain a copy of their value. The values are stored, and
 * must not change. KeyspaceWrite.inline_values makes these transitions:
 *
 *                  true               true, at the last head
 *     NONE -----------------> ADDING ------------------------> ALL
 *       ^                      | ^                              |
 *       |                false v | true                         | false
 *       +------------------- REMOVING <-------------------------+
 *        false, at the last head
 */
enum keyspace_inlining : uint8_t {
    KEYSPACE_INLINING_NONE = 0,

    /* Puts write inline values, but older heads may lack them. */
    KEYSPACE_INLINING_ADDING = 1,
    KEYSPACE_INLINING_ALL = 2,

    /* Puts write no inline values, but older heads may have them. */
    KEYSPACE_INLINING_REMOVING = 3,
};

/* The number of heads that one command rewrites at most. Each may need a read from disk, during
 * which the shard applies nothing else. */
constexpr size_t KV_INLINING_STEP_KEYS = 256;

/* ---- Leases (lease.c) ---- */

/* The maximum number of leases in a command that revokes expired leases. */
#define KV_EXPIRED_LEASES_MAX ((size_t)1024)

/* The states of a lease in the table of its leader (maintenance/lease_table.h):
 *
 *     ---> ACTIVE <----> EXPIRED, DEFERRED
 *           ^  |            |
 *           |  +-----+------+----> REVOKING
 *           |        v                |
 *           +---- REVOKED <-----------+
 *
 *     none, REVOKED              -> ACTIVE     keyspace_plan_grant
 *     ACTIVE                     -> EXPIRED    expire_leases
 *     EXPIRED                    -> DEFERRED   reject_deletion
 *     EXPIRED                    -> ACTIVE     reject_deletion, keyspace_plan_renewal
 *     ACTIVE, EXPIRED            -> REVOKING   revoke_lease_without_steps
 *     ACTIVE, EXPIRED, REVOKING  -> REVOKED    end_deletion, revoke_lease_without_steps
 *
 * A deferred lease has the same transitions as an expired one. The leader calls expire_leases. The
 * other functions apply commands, whose results store_lease copies to the table. A lease keeps its
 * state while a deletion removes its keys in steps. */
enum kv_lease_state : uint8_t {
    /* Only an active lease has a deadline and can be renewed. */
    KV_LEASE_ACTIVE,

    /* The leader has proposed the revocation, and renewals wait for its outcome. This state is not
     * stored, so the lease is active again under the next leader. */
    KV_LEASE_EXPIRED,

    /* The lease has expired, but was too large for an expiration that admitted only locks. This
     * state is not stored either. */
    KV_LEASE_DEFERRED,

    /* A command without steps has revoked the lease, but has left some of its keys. The leader
     * revokes it again. The record of such a lease has a TTL of 0. */
    KV_LEASE_REVOKING,

    /* The record has been removed. The next expire_leases removes the lease from the table. */
    KV_LEASE_REVOKED,
};

/* The state of a keyspace after a command, and optionally of one of its leases. */
struct kv_lease_report {
    uint8_t name[NK_KEYSPACE_NAME_BYTES_MAX];
    size_t name_size;

    /* The ID changes whenever the keyspace is deleted or replaced. `is_replaced` is set if the
     * command has published a copy, whose leases are not reported. */
    uint64_t keyspace_id;
    bool is_replaced;
    uint64_t instance;

    /* These are the fields of a KeyspaceResponse. */
    int64_t revision;
    int64_t compacted_revision;
    uint64_t bytes;

    /* The deletion in progress, and the lease that it revokes, or 0. */
    enum keyspace_deletion_phase deletion_phase;
    int64_t revoked_lease;
    enum keyspace_inlining inlining;

    /* The lease, or 0. The TTL is 0 unless the lease is active. */
    int64_t id;
    enum kv_lease_state lease_state;
    int64_t ttl_s;

    /* The log time before which no expiration revokes the lease, and the index of the entry that
     * has written the lease. */
    uint64_t deadline_ms;
    uint64_t index;
};

typedef void kv_lease_function(void *ctx, const struct kv_lease_report *report);

/* Reports each keyspace of a snapshot, followed by its leases in ascending order as unsigned
 * numbers. Blocks on disk I/O, and may be called on any thread. */
enum nk_err kv_reader_report_leases(const struct kv_reader *reader, kv_lease_function *function,
                                    void *ctx);

/* Returns whether a write is a transaction whose keyspace is above its quota.
 * Returns false if that cannot be determined without reading from disk. */
bool kv_txn_exceeds_quota(struct kv *kv, const struct keyspace_outline *write);

/* ---- Queries (query.c) ----
 *
 * A query builds the response to a request. It may be used by one thread at a time. */

struct kv_query;

/* Decodes a packed KeyspaceRead. Returns NK_INVALID if it is malformed or exceeds a limit. */
enum nk_err kv_query_open(struct nk_bytes request, struct kv_query **out_query);

/* Frees the query and sets *query to NULL. Does nothing if *query is NULL. */
void kv_query_close(struct kv_query **query);

const Norikv__Internal__V1__KeyspaceRead *kv_query_request(const struct kv_query *query);

/* Returns whether the query reads the current value of a single key, which takes one call of
 * kv_query_run with LSM_DISK. */
bool kv_query_is_lookup(const struct kv_query *query);

/* These functions let a query use the counts of earlier queries of `kv`, and add its own count if
 * that is at least `count_min`. Call the first before the query runs, and the second once it is
 * complete, both on the event loop thread. */
void kv_query_recall_count(struct kv_query *query, const struct kv *kv);
void kv_query_remember_count(const struct kv_query *query, struct kv *kv, size_t count_min);

/* Performs a few milliseconds of work at most, unless a single step takes longer. Returns NK_OK if
 * the response is complete, or a read error. After NK_WOULD_BLOCK, the function must be called
 * again on a worker, with LSM_DISK. An attempt with LSM_MEMORY starts over if it has needed the
 * disk.
 *
 * The query retains nothing of `reader`, so each call may have a newer snapshot of the shard. If
 * the keyspace has been replaced or the history that the query needs has been collected, the
 * response has the error COMPACTED. If it has the error DELETING, the request must be repeated with
 * a newer snapshot. */
enum nk_err kv_query_run(struct kv_query *query, const struct kv_reader *reader,
                         enum lsm_reach reach);

/* Makes an unfinished query omit the pages of the ranges that it has not started. */
void kv_query_end_early(struct kv_query *query);

/* Returns a complete query with the response to the write that kv_apply has just applied. The
 * response has only the pages that could be read from memory. */
struct kv_query *kv_query_of_write(struct kv *kv, const struct keyspace_outcome *outcome);

/* Returns the response of a complete query, to which the caller adds the Raft term, the list of
 * leases and the remaining time of a lease. */
Norikv__Internal__V1__KeyspaceResponse *kv_query_response(struct kv_query *query);

/* ---- Maintenance (maintenance.c) ---- */

/* The maximum number of commands that one review proposes. */
#define KV_REVIEW_COMMANDS_MAX ((size_t)8)

struct kv_review_command {
    /* The request of a KV_OP_KEYSPACE command. */
    struct nk_buf request;

    /* A rough upper bound on the size of the tombstones that the command writes. */
    uint64_t bytes;

    /* A pseudorandom number by which the commands are ordered. */
    uint64_t rank;
};

/* A search for history that is due to be compacted or collected, and for the records of discarded
 * keyspaces. All times are log times. */
struct kv_keyspace_review {
    /* The caller sets these fields and zeroes the others. History is not compacted if `history_ms`
     * is 0. */
    uint64_t now_ms;
    uint64_t history_ms;

    /* If this is not 0, the keyspaces of at least this size are collected after
     * KV_EARLY_COLLECTION_DELAY_MS. */
    uint64_t early_bytes_min;

    /* The commands to propose, whose requests the caller frees. They are drawn at random from all
     * commands that are due, so the caller can propose only the first ones without starving any
     * keyspace. Each command checks its own conditions, so it is safe to propose it late or more
     * than once. */
    struct kv_review_command commands[KV_REVIEW_COMMANDS_MAX];
    size_t command_count;

    /* The earliest time at which history needs a command, or UINT64_MAX. */
    uint64_t history_due_ms;

    /* The number of keyspaces, and the sums of their sizes and their numbers of keys. */
    uint64_t keyspace_count;
    uint64_t keyspace_bytes;
    uint64_t key_count;
};

/* Reviews all keyspaces of a snapshot. Blocks on disk I/O, and may be called on any thread. */
enum nk_err kv_reader_review_keyspaces(const struct kv_reader *reader,
                                       struct kv_keyspace_review *review);

/* ---- Verification (check.c) ---- */

/* Checks the invariants of README.md for all keyspaces of a snapshot. Returns NK_CORRUPT and
 * describes the first violation in `problem`, or returns another read error. Blocks on disk I/O,
 * and may be called on any thread. */
enum nk_err kv_check_keyspaces(struct lsm_snapshot *snapshot, struct nk_text *problem);
