#pragma once

/* Maintains the expiration index during kv_apply. sweep.h describes the index, and FORMAT.md
 * specifies the encodings. */

#include "state.h"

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

/* An index record that a sweep removes. `key` is empty if the record is obsolete. */
struct kv_swept_record {
    struct kv_index_position position;
    struct nk_bytes key;
};

struct kv_sweep_request {
    /* The applied index and kv_index.removed in the snapshot from which the sweep was planned. */
    uint64_t applied;
    uint64_t removed_total;

    /* The new value of kv_index.cursor. */
    struct kv_index_position cursor;

    /* The concatenated results of kv_swept_record_encode. */
    struct nk_bytes records;
};

void kv_swept_record_encode(const struct kv_swept_record *record, struct nk_buf *out);
void kv_sweep_request_encode(const struct kv_sweep_request *request, struct nk_buf *out);

/* Decodes and validates a request, which borrows `bytes`. Returns false if it is malformed. */
bool kv_sweep_request_decode(struct nk_bytes bytes, struct kv_sweep_request *out_request);

/* Executes a decoded sweep, and returns the same errors as kv_apply. Sets result->err to NK_CONFLICT
 * if the sweep does not match the state of the index. */
NK_MUST_CHECK enum nk_err kv_sweep_execute(struct kv *kv, struct lsm_sequence version,
                                           const struct kv_sweep_request *request,
                                           struct kv_result *result);
