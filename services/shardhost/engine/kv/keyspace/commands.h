#pragma once

/* The functions that plan the commands of a KeyspaceWrite. They return the errors of plan.h. */

#include "plan.h"
#include "request.h"

/* ---- Transactions (txn.c) ---- */

/* Evaluates the conditions of a valid transaction, and plans the operations that they select. A
 * range only receives its position, at which range.h reads it later. */
enum nk_err keyspace_plan_txn(struct keyspace_plan *plan, const txn_message *txn);

/* ---- Deletions of any size (deletion.c) ---- */

/* Starts to revoke an existing lease, or to delete a range if `lease` is 0. The deletion has a
 * revision of its own, and ends in this command if it needs only one step. */
enum nk_err keyspace_plan_deletion(struct keyspace_plan *plan, int64_t lease, struct nk_bytes key,
                                   struct nk_bytes range_end);

/* Returns `err`, which is the result of keyspace_plan_deletion, or rejects the request if that
 * deletion has exceeded plan->deletion_bytes_max. */
enum nk_err keyspace_report_rejected_deletion(struct keyspace_plan *plan, enum nk_err err);

/* Continues the deletion in progress, if there is one. */
enum nk_err keyspace_plan_deletion_step(struct keyspace_plan *plan,
                                        const Norikv__Internal__V1__KeyspaceDeletionStep *step);

/* ---- Leases (lease.c) ---- */

/* Looks up a lease, and rejects the request if the lease is missing or has been revoked. */
enum nk_err keyspace_require_lease(struct keyspace_plan *plan, int64_t id,
                                   struct keyspace_lease *out_lease);

enum nk_err keyspace_plan_grant(struct keyspace_plan *plan, int64_t id, int64_t ttl_s);
enum nk_err keyspace_plan_renewal(struct keyspace_plan *plan, int64_t id);
enum nk_err keyspace_plan_revocation(struct keyspace_plan *plan, int64_t id);

/* Revokes those of the leases whose deadline has passed, each in its own revision. It may stop
 * early if they have many keys. */
enum nk_err keyspace_plan_expiration(struct keyspace_plan *plan, const int64_t *ids, size_t count);

/* Reports an applied command, and the leases in its batch, to the observer. */
void keyspace_report_leases(const struct kv *kv, struct lsm_sequence version,
                            const struct keyspace_outcome *outcome, struct nk_bytes batch);

/* ---- History (history.c) ---- */

/* A collection or a purge stops after this many records, or after records of this total size. */
#define KEYSPACE_REMOVED_RECORDS_MAX ((size_t)1024)
#define KEYSPACE_REMOVED_BYTES_MAX   ((size_t)(1 * NK_MIB))

/* Sets the revision, and marks all earlier revisions as compacted and collected. */
void keyspace_restart_history(struct keyspace_meta *meta, int64_t revision);

enum nk_err keyspace_plan_compaction(struct keyspace_plan *plan, int64_t revision);

/* Returns the log time at which the scheduled collection is due. */
uint64_t keyspace_collection_due_ms(const struct keyspace_meta *meta, bool is_early);

/* Removes the next part of the compacted history, if a collection is due. */
enum nk_err keyspace_plan_collection(struct keyspace_plan *plan, bool is_early);

/* ---- Inline values (inlining.c) ---- */

/* Makes later puts write inline values or not, and rewrites the next heads accordingly. */
enum nk_err keyspace_plan_inlining(struct keyspace_plan *plan, bool is_enabled);

/* ---- Restores and imports (import.c) ---- */

/* The time without a command after which a copy is discarded. Its owner has then probably exited,
 * and cannot be asked. */
#define KEYSPACE_COPY_TIMEOUT_MS ((uint64_t)3600000)

/* Plans a command that has a `copy_id`. */
enum nk_err keyspace_plan_copy(struct keyspace_plan *plan, const write_message *request);

/* Adds the missing keys and leases of a valid chunk to a closed shard, unless the keyspace predates
 * the restore. */
enum nk_err keyspace_plan_restore(struct keyspace_plan *plan, const chunk_message *chunk,
                                  uint64_t instance);

/* ---- Discarded keyspaces (discard.c) ---- */

/* Marks the records of a keyspace or a copy for removal. Does nothing if `id` is 0. */
void keyspace_plan_discard(struct keyspace_plan *plan, uint64_t id);

/* Discards the copy of the keyspace, if it has one. */
enum nk_err keyspace_plan_discard_copy(struct keyspace_plan *plan);

/* Deletes the keyspace, and gives its name another instance. */
enum nk_err keyspace_plan_drop(struct keyspace_plan *plan, uint64_t new_instance);

/* Gives the name another instance, and keeps any data. */
void keyspace_plan_bind(struct keyspace_plan *plan, uint64_t new_instance);

/* Removes the next records of `id`, if it has been discarded. */
enum nk_err keyspace_plan_purge(struct keyspace_plan *plan, uint64_t id);
