#include "services/gateway/etcd/range_stream.h"

#include "common/service/copy_string.h"

#define UNSUPPORTED_ORDER                                                                          \
    ETCD_ERROR(NK_UNSUPPORTED, "RangeStream does not support custom sort orders")

struct etcd_error etcd_range_stream_select_page(struct etcd_range_cursor *cursor,
                                                const struct gateway_tenant *tenant,
                                                struct etcd_txn *txn)
{
    struct etcd_txn_op *op = etcd_txn_op_at(txn, 0);
    const etcd_range_request *range = op->range;
    if (etcd_range_needs_sort(range) &&
        range->sort_order != ETCD_PB(RANGE_REQUEST__SORT_ORDER__NONE)) {
        return UNSUPPORTED_ORDER;
    }
    if (etcd_range_has_revision_bounds(range)) {
        return ETCD_ERROR(NK_UNSUPPORTED, "RangeStream does not support revision filters");
    }
    if (!etcd_range_stream_has_started(cursor)) {
        nk_copy_string(cursor->keyspace, sizeof cursor->keyspace, tenant->keyspace);
        cursor->keyspace_id = tenant->keyspace_id;

        /* A stream that returns all keys counts them itself, which saves a pass over the range. */
        op->message.skip_count = range->limit <= 0 && !range->count_only;
        return ETCD_OK;
    }
    if (strcmp(cursor->keyspace, tenant->keyspace) != 0 ||
        cursor->keyspace_id != tenant->keyspace_id) {
        return ETCD_KEYSPACE_CHANGED;
    }

    /* Unlike a position, a revision is unreadable as soon as it has been compacted, as in etcd. */
    op->message.range->revision = cursor->revision;
    etcd_continue_range(&op->message,
                        (ProtobufCBinaryData){cursor->next_key_bytes, cursor->next_key},
                        cursor->sent_count);
    return ETCD_OK;
}

struct etcd_error etcd_range_stream_advance(struct etcd_range_cursor *cursor,
                                            const keyspace_response *response, struct etcd_txn *txn)
{
    struct etcd_txn_op *op = etcd_txn_op_at(txn, 0);
    const keyspace_page *page = op->page;
    if (page == nullptr || page->next_key.len > sizeof cursor->next_key ||
        response->revision <= 0) {
        return ETCD_ERROR(NK_CORRUPT, "");
    }
    cursor->is_complete = page->next_key.len == 0;

    /* etcd accepts a sort target without an order, but then sorts each message separately, and
     * repeats or omits keys. Such a request has a correct result only if it fits into one page. */
    if (!cursor->is_complete && etcd_range_needs_sort(op->range)) {
        return UNSUPPORTED_ORDER;
    }
    if (!etcd_range_stream_has_started(cursor)) {
        cursor->revision = op->range->revision > 0 ? op->range->revision : response->revision;
        cursor->header_revision = response->revision;
        cursor->count = page->count;
    }
    cursor->sent_count += (int64_t)page->n_kvs;
    cursor->count = cursor->sent_count > cursor->count ? cursor->sent_count : cursor->count;
    cursor->next_key_bytes = page->next_key.len;
    if (!cursor->is_complete) {
        memcpy(cursor->next_key, page->next_key.data, page->next_key.len);
    }
    etcd_txn_end_at_page(txn, cursor->count);
    return ETCD_OK;
}
