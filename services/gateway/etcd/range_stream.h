#pragma once

/* Divides KV.RangeStream into pages. Each page is a GATEWAY_OP_ETCD_RANGE_STREAM request with the
 * client's message and the stream's cursor, and is served like a Range that ends after the first
 * response of the shardhost. Between two pages, the cursor is the only state of the stream. This
 * module performs no I/O. */

#include "services/gateway/auth/authorizer.h"
#include "services/gateway/etcd/txn.h"

/* The frontend zeroes the cursor before the first page, and may read only `is_complete`. */
struct etcd_range_cursor {
    /* Set by the last page. */
    bool is_complete;

    /* The revision of the keys, or 0 before the first page. The first page also sets the keyspace
     * and the revision of the header, which is the later one if the client has named a revision. */
    int64_t revision;
    int64_t header_revision;
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    uint64_t keyspace_id;

    /* The number of keys in the earlier pages, and the number that is known to be in the range. */
    int64_t sent_count;
    int64_t count;
    size_t next_key_bytes;
    uint8_t next_key[NK_KEYSPACE_KEY_BYTES_MAX];
};

static inline bool etcd_range_stream_has_started(const struct etcd_range_cursor *cursor)
{
    return cursor->revision != 0;
}

/* Narrows the transaction of a RangeRequest to the next page. Fails if a stream does not support
 * the request, or if `tenant` no longer has the keyspace of the first page. The transaction borrows
 * the cursor until it has been sent. */
struct etcd_error etcd_range_stream_select_page(struct etcd_range_cursor *cursor,
                                                const struct gateway_tenant *tenant,
                                                struct etcd_txn *txn);

/* Advances the cursor after etcd_txn_add_results, and makes the transaction ready to be packed as a
 * RangeStreamResponse. Returns NK_CORRUPT if `response` does not match the request. */
struct etcd_error etcd_range_stream_advance(struct etcd_range_cursor *cursor,
                                            const keyspace_response *response,
                                            struct etcd_txn *txn);
