#pragma once

/* Connects keyspaces to the rest of the state machine. */

#include "messages.h"
#include "services/shardhost/engine/kv/state.h"

/* Applies a valid request, whose encoding is `packed`, and fails like kv_apply. If the request
 * cannot be planned on the event loop, it is appended to kv->missing. */
enum nk_err keyspace_execute(struct kv *kv, struct lsm_sequence version,
                             const write_message *request, struct nk_bytes packed,
                             struct kv_result *result);

/* Plans a request that keyspace_execute has deferred. The result must be passed to
 * kv_provide_records. Blocks on disk I/O, and may be called on any thread. */
enum nk_err keyspace_plan_deferred(const struct kv_reader *reader, struct nk_bytes deferred,
                                   struct nk_buf *out_plan);

/* Returns the outcome's contribution to the digest. */
uint64_t keyspace_outcome_hash(const struct keyspace_outcome *outcome);

/* Appends the keys of the uncached records that a valid request will probably read. */
void keyspace_prefetch(struct kv *kv, const write_message *request, struct nk_buf *out_keys);

/* Implements kv_record_bound for a valid request. */
size_t keyspace_record_bound(struct kv *kv, const write_message *request);

/* Raises the revision floor above every revision that the shard may have issued, including those
 * that it has lost. `wall_ms` must come from the stamp of the command at `version`. The state
 * machine's wall clock time may be much earlier, because the state machine ignores a stamp whose
 * log time is outdated, as in the first command of a recovery. */
void keyspace_raise_floor(struct kv *kv, struct lsm_sequence version, uint64_t wall_ms);

/* Raises the floor before the shard's first keyspace is written, if the term shows that the shard
 * may have been recovered at cluster version 0.10.0, which has no floor. Has no further effect if
 * the command is repeated after NK_WOULD_BLOCK. */
void keyspace_raise_omitted_floor(struct kv *kv, struct lsm_sequence version, uint64_t wall_ms);

/* Returns NK_OK if any keyspace exists, NK_NOT_FOUND if none does, or a read error. Blocks on disk
 * I/O, and may be called on any thread. */
enum nk_err keyspace_find_any(const struct kv_reader *reader);
