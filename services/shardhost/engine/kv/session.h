#pragma once

/* Sessions store the results of commands that have an idempotency key, so that retries have no
 * additional effect. FORMAT.md specifies the encoding. */

#include "command.h"
#include "state.h"

/* Returns whether the command's result should be stored in a session. */
bool kv_session_wanted(const struct kv_command *command);

/* Looks up the session for command->idempotency_key, possibly reading from disk.
 *
 * Returns NK_OK and the stored result if the same request was executed before, NK_INVALID if a
 * different request used the key, NK_NOT_FOUND if there is no live session, or a read error. */
NK_MUST_CHECK enum nk_err kv_session_find(struct kv *kv, const struct kv_command *command,
                                          struct kv_result *out_result);

/* The maximum number of sessions that one command evicts. */
#define KV_EVICTED_MAX 8
struct kv_eviction {
    size_t count;

    /* The sessions to evict, followed by the new head of the queue if it is known. */
    struct kv_queue_entry entries[KV_EVICTED_MAX + 1];
};

/* Determines which sessions the command must evict: those that have expired, and the oldest ones
 * while the count exceeds the limit in the stamp. Does not modify any state, but may read from
 * disk. */
NK_MUST_CHECK enum nk_err kv_session_plan_eviction(struct kv *kv, const struct kv_command *command,
                                                   struct kv_eviction *out_eviction);

/* Evicts the planned sessions and creates the command's session, which must not exist. Does not
 * access the disk. */
void kv_session_store(struct kv *kv, struct lsm_sequence version, const struct kv_command *command,
                      const struct kv_result *result, const struct kv_eviction *eviction);

/* Builds the tree key of the queue entry at `position`. */
void kv_session_queue_key(struct kv_key *key, uint64_t position);

/* Decodes a queue entry into its idempotency key and expiry time. May return NK_CORRUPT or
 * NK_FORMAT_TOO_NEW. */
NK_MUST_CHECK enum nk_err kv_session_decode_queue(struct nk_bytes record,
                                                  struct kv_queue_entry *out_entry);

/* Writes the records of a new session without evicting any others. Does not access the disk. */
void kv_session_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes idempotency_key,
                    struct nk_bytes outcome, uint64_t expire_at_ms);
