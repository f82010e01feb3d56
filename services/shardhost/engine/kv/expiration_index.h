#pragma once

/* Maintains the expiration index during kv_apply. kv.h describes the index, and FORMAT.md
 * specifies the encodings. */

#include "state.h"
#include "sweep_request.h"

/* Adds the index record for a write of `key` that expires at `expire_at_ms`. */
void kv_index_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes key,
                  uint64_t expire_at_ms);

/* These functions convert between a position and its tree key. Decoding returns false if the key is
 * malformed. */
void kv_index_key(struct kv_key *key, struct kv_index_position position);
bool kv_index_key_decode(struct nk_bytes key, struct kv_index_position *out_position);

static inline bool kv_index_is_before(struct kv_index_position a, struct kv_index_position b)
{
    return a.expire_at_ms != b.expire_at_ms ? a.expire_at_ms < b.expire_at_ms : a.serial < b.serial;
}

/* Returns whether an index record describes the expiration of `entry`, its key's newest record. */
static inline bool kv_index_record_is_current(const struct kv_swept_record *record,
                                              const struct lsm_entry *entry)
{
    return !entry->tombstone && entry->expire_at_ms == record->position.expire_at_ms;
}

/* Executes a decoded sweep, and returns the same errors as kv_apply. Sets result->err to
 * NK_CONFLICT if the sweep does not match the state of the index. */
enum nk_err kv_sweep_execute(struct kv *kv, struct lsm_sequence version,
                             const struct kv_sweep_request *request, struct kv_result *result);
