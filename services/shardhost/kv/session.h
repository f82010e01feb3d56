#pragma once

/* Idempotency: the outcomes of commands that brought an idempotency key.  Format: FORMAT.md. */

#include "command.h"
#include "state.h"

/* Whether the outcome of the command is remembered. */
bool kv_session_wanted(const struct kv_command *command);

/* Looks for the session of command->idempotency_key.
 *
 * Returns NK_NOT_FOUND: no live one; NK_OK: the same request was carried out before, *out_result is
 * its outcome; NK_INVALID: another request used the key; or a fault.  May read from disk. */
NK_MUST_CHECK enum nk_err kv_session_find(struct kv *kv, const struct kv_command *command,
                                          struct kv_result *out_result);

/* The sessions that leave for a new one. */
#define KV_EVICTED_MAX 8
struct kv_eviction {
    size_t count;
    struct kv_queue_entry entries[KV_EVICTED_MAX + 1]; /* and the new head, unless it is unknown */
};

/* Looks which sessions have to leave for that of the command: those whose time has passed, and the
 * oldest while there are more than the stamp allows.  Changes nothing.  May read from disk. */
NK_MUST_CHECK enum nk_err kv_session_plan(struct kv *kv, const struct kv_command *command,
                                          struct kv_eviction *out_eviction);

/* Makes the session, for which none was found, and drops those of the plan.  Memory only. */
void kv_session_remember(struct kv *kv, struct lsm_sequence version,
                         const struct kv_command *command, const struct kv_result *result,
                         const struct kv_eviction *eviction);

/* The name of the entry at `place` of the queue. */
void kv_session_queue_key(struct kv_key *key, uint64_t place);

/* The idempotency key and the end of the session that a record of the queue names.  NK_CORRUPT,
 * NK_FORMAT_TOO_NEW. */
NK_MUST_CHECK enum nk_err kv_session_decode_queue(struct nk_bytes record,
                                                  struct kv_queue_entry *out_entry);

/* False: the record is no outcome.  *out_key_hash is 0 in one of version 1. */
bool kv_session_check_outcome(struct nk_bytes record, uint64_t *out_key_hash);

/* Writes the records of a session for which none was found, and evicts nothing.  Memory only. */
void kv_session_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes idempotency_key,
                    struct nk_bytes outcome, uint64_t expire_at_ms);
