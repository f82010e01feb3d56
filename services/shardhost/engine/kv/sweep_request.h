#pragma once

/* Encodes and decodes the request of a sweep. FORMAT.md specifies the encoding. */

#include "common/base/codec.h"
#include "services/shardhost/engine/kv/kv.h"

/* An index record that a sweep removes. `key` is empty if the record is obsolete. */
struct kv_swept_record {
    struct kv_index_position position;
    struct nk_bytes key;
};

struct kv_sweep_request {
    /* The applied index, the log time, kv_index.added and kv_index.removed in the snapshot from
     * which the sweep was planned. */
    uint64_t applied;
    uint64_t time_ms;
    uint64_t added_total;
    uint64_t removed_total;

    /* The sweep removes all of the snapshot's records before this position. */
    struct kv_index_position cursor;

    /* The concatenated results of kv_swept_record_encode. */
    struct nk_bytes records;
};

void kv_swept_record_encode(const struct kv_swept_record *record, struct nk_buf *out);
void kv_sweep_request_encode(const struct kv_sweep_request *request, struct nk_buf *out);

/* Decodes and validates a request, which borrows `bytes`. Returns false if it is malformed. */
bool kv_sweep_request_decode(struct nk_bytes bytes, struct kv_sweep_request *out_request);

/* Reads the next record from a reader over kv_sweep_request.records. Returns false at the end, or
 * if the record is truncated. */
bool kv_swept_record_read(struct nk_reader *reader, struct kv_swept_record *out_record);
