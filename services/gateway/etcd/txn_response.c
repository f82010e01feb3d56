/* Collects the pages of a transaction's results, and builds etcd's response (txn.h).
 *
 * The client chooses the size of a response, so it is built in slices. The size of every message is
 * computed first, and each byte is then written once, however deeply it is nested. The keys remain
 * in the packed form in which the shardhost has sent them, and only a sort looks inside. */

#include "services/gateway/etcd/txn.h"

#include <stdlib.h>

#include "proto/wire.h"
#include "services/gateway/request/scheduler.h"

/* Visiting a key takes about as long as copying this many bytes, because it usually misses the
 * cache. One step therefore suffices for a page of keys of ordinary size. */
#define VISIT_WORK       128

/* An upper bound on the size of the fields before or after the keys of a response. */
#define FIELDS_BYTES_MAX (8 * WIRE_HEADER_BYTES_MAX)

/* The field numbers of the responses in proto/etcd/v3/rpc.proto. */
enum {
    FIELD_HEADER = 1,
    FIELD_RANGE_KVS = 2,
    FIELD_RANGE_MORE = 3,
    FIELD_RANGE_COUNT = 4,
    FIELD_STREAM_RANGE = 1,
    FIELD_PUT_PREV_KV = 2,
    FIELD_DELETION_DELETED = 2,
    FIELD_DELETION_PREV_KVS = 3,
    FIELD_TXN_SUCCEEDED = 2,
    FIELD_TXN_RESPONSES = 3,
};

/* The field numbers of a KeyValue in proto/etcd/v3/mvcc.proto. */
enum {
    FIELD_KV_KEY = 1,
    FIELD_KV_CREATE_REVISION = 2,
    FIELD_KV_MOD_REVISION = 3,
    FIELD_KV_VERSION = 4,
    FIELD_KV_VALUE = 5,
};

static ProtobufCBinaryData *keys_of(const struct etcd_txn_op *op)
{
    return (ProtobufCBinaryData *)op->keys.data;
}

static size_t key_count_of(const struct etcd_txn_op *op)
{
    return op->keys.size / sizeof(ProtobufCBinaryData);
}

/* ---- Pages ---- */

static void add_page(struct etcd_txn *txn, struct etcd_txn_op *op, const keyspace_page *page)
{
    op->page = page;
    op->has_more = page->more;
    size_t previous_bytes = op->keys.capacity;
    nk_buf_append(&op->keys, nk_bytes_of(page->kvs, page->n_kvs * sizeof *page->kvs));
    txn->list_bytes += op->keys.capacity - previous_bytes;
}

bool etcd_txn_add_results(struct etcd_txn *txn, const keyspace_response *response)
{
    for (size_t i = 0; i < response->n_results; i++) {
        const keyspace_result *result = response->results[i];
        if (result->op >= txn->op_count) {
            return false;
        }
        struct etcd_txn_op *op = etcd_txn_op_at(txn, result->op);

        /* An operation is executed only if its condition has been executed. */
        int32_t guard = op->message.guard;
        if (guard != 0 && etcd_txn_op_at(txn, (size_t)abs(guard) - 1)->result == NULL) {
            return false;
        }
        op->result = result;
        if (result->page != NULL) {
            op->count = result->page->count;
            add_page(txn, op, result->page);
        }
    }
    return etcd_txn_op_at(txn, 0)->result != NULL;
}

bool etcd_txn_add_page(struct etcd_txn *txn, const keyspace_response *response)
{
    NK_ASSERT(txn->complete_count < txn->op_count);
    const keyspace_page *page = response->n_results == 1 ? response->results[0]->page : NULL;
    if (page != NULL) {
        struct etcd_txn_op *op = etcd_txn_op_at(txn, txn->complete_count);
        op->count = op->page == NULL ? page->count : op->count;
        add_page(txn, op, page);
    }
    return page != NULL;
}

/* Writes the range whose keys the response of an executed operation contains. Returns false if the
 * response contains no keys. */
static bool find_returned_range(const struct etcd_txn_op *op, etcd_range_request *out_range)
{
    const keyspace_op *message = &op->message;
    etcdserverpb__range_request__init(out_range);
    switch (message->op_case) {
    case KEYSPACE_PB(OP__OP_RANGE):
        *out_range = *message->range;
        return true;
    case KEYSPACE_PB(OP__OP_PUT):
        out_range->key = message->put->key;
        return message->put->prev_kv;
    case KEYSPACE_PB(OP__OP_DELETE_RANGE):
        out_range->key = message->delete_range->key;
        out_range->range_end = message->delete_range->range_end;
        return message->delete_range->prev_kv && op->result->deleted > 0;
    default:
        return false;
    }
}

void etcd_continue_range(keyspace_op *op, ProtobufCBinaryData next_key, int64_t key_count)
{
    op->range->key = next_key;
    op->range->limit -= op->range->limit > 0 ? key_count : 0;
    op->skip_count = true;
}

static keyspace_txn *new_page_read(struct etcd_txn *txn, const struct etcd_txn_op *op,
                                   const etcd_range_request *range)
{
    struct {
        keyspace_txn txn;
        keyspace_op *ops[1];
        keyspace_op op;
        etcd_range_request range;
    } *read = nk_arena_alloc(txn->arena, sizeof *read);
    read->range = *range;
    norikv__internal__v1__keyspace_op__init(&read->op);
    read->op.op_case = KEYSPACE_PB(OP__OP_RANGE);
    read->op.range = &read->range;
    read->op.position = op->result->position;
    if (op->page != NULL) {
        etcd_continue_range(&read->op, op->page->next_key, (int64_t)key_count_of(op));
    }
    if (op->page == NULL || op->page->is_selection) {
        read->op.select_count = op->message.select_count - (uint32_t)key_count_of(op);
    }
    read->ops[0] = &read->op;
    norikv__internal__v1__keyspace_txn__init(&read->txn);
    read->txn.ops = read->ops;
    read->txn.n_ops = 1;
    return &read->txn;
}

keyspace_txn *etcd_txn_next_page(struct etcd_txn *txn, size_t *out_remaining_bytes)
{
    for (; txn->complete_count < txn->op_count; txn->complete_count++) {
        const struct etcd_txn_op *op = etcd_txn_op_at(txn, txn->complete_count);
        etcd_range_request range;
        if (op->result != NULL && (op->page == NULL || op->page->next_key.len > 0) &&
            find_returned_range(op, &range)) {
            *out_remaining_bytes = op->page != NULL ? op->page->remaining_bytes : 0;
            return new_page_read(txn, op, &range);
        }
    }
    return NULL;
}

void etcd_txn_end_at_page(struct etcd_txn *txn, int64_t count)
{
    struct etcd_txn_op *op = etcd_txn_op_at(txn, 0);
    NK_ASSERT(txn->op_count == 1 && op->page != NULL);
    op->count = count;
    op->is_partial = op->page->next_key.len > 0;
    txn->is_streamed = true;
    txn->complete_count = 1;
}

/* ---- Sorting ---- */

static int compare_numbers(int64_t a, int64_t b)
{
    return (a > b) - (a < b);
}

/* Returns the field of a packed KeyValue by which a range is sorted, or zeros if it is absent. */
static struct wire_field find_target(const etcd_range_request *range, ProtobufCBinaryData key)
{
    uint32_t number = FIELD_KV_KEY;
    switch (range->sort_target) {
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__VERSION):
        number = FIELD_KV_VERSION;
        break;
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__CREATE):
        number = FIELD_KV_CREATE_REVISION;
        break;
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__MOD):
        number = FIELD_KV_MOD_REVISION;
        break;
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__VALUE):
        number = FIELD_KV_VALUE;
        break;
    default:
        break;
    }
    struct wire_field field;
    for (size_t position = 0; wire_next(nk_bytes_of_binary(key), &position, &field) == NK_OK;) {
        if (field.number == number) {
            return field;
        }
    }
    return (struct wire_field){0};
}

/* Returns whether `b` precedes `a` in the requested order. A target has either a number or bytes,
 * and the other member is zero. */
static bool is_out_of_order(const etcd_range_request *range, ProtobufCBinaryData a,
                            ProtobufCBinaryData b, int64_t *work)
{
    struct wire_field left = find_target(range, a);
    struct wire_field right = find_target(range, b);
    *work -= (int64_t)nk_min_size(left.bytes.size, right.bytes.size);
    int order = left.value != right.value
                    ? compare_numbers((int64_t)left.value, (int64_t)right.value)
                    : nk_bytes_compare(left.bytes, right.bytes);
    return range->sort_order == ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND) ? order < 0 : order > 0;
}

/* Removes the value from a packed KeyValue, which has needed it only for a sort. */
static void remove_value(ProtobufCBinaryData *key)
{
    struct wire_field field;
    for (size_t start = 0, end = 0; wire_next(nk_bytes_of_binary(*key), &end, &field) == NK_OK;
         start = end) {
        if (field.number == FIELD_KV_VALUE) {
            memmove(key->data + start, key->data + end, key->len - end);
            key->len -= end - start;
            return;
        }
    }
}

/* Moves the next key to sort->merged. The sort is stable, so keys with equal targets stay in
 * ascending order, whatever the requested order is. */
static void merge_next_key(struct etcd_txn_sort *sort, const struct etcd_txn_op *op, int64_t *work)
{
    const ProtobufCBinaryData *keys = keys_of(op);
    size_t merged_count = sort->merged.size / sizeof *keys;
    size_t taken_count = merged_count % (2 * sort->run_length);
    sort->left_count = taken_count > 0 ? sort->left_count : 0;
    size_t start = merged_count - taken_count;
    size_t left = start + sort->left_count;
    size_t right = start + sort->run_length + taken_count - sort->left_count;
    bool takes_right = right < nk_min_size(start + 2 * sort->run_length, key_count_of(op)) &&
                       (sort->left_count == sort->run_length ||
                        is_out_of_order(op->range, keys[left], keys[right], work));
    sort->left_count += !takes_right;
    nk_buf_append(&sort->merged, nk_bytes_of(&keys[takes_right ? right : left], sizeof *keys));
    *work -= VISIT_WORK;
}

/* Continues to sort the keys of a range, and then applies the limit, which the shardhost may have
 * exceeded. Returns false if `work` is used up first. */
static bool sort_keys(struct etcd_txn_sort *sort, struct etcd_txn_op *op, int64_t *work)
{
    for (sort->run_length = nk_max_size(sort->run_length, 1); sort->run_length < key_count_of(op);
         sort->run_length *= 2) {
        nk_buf_reserve(&sort->merged, op->keys.size - sort->merged.size);
        while (sort->merged.size < op->keys.size) {
            if (*work <= 0) {
                return false;
            }
            merge_next_key(sort, op, work);
        }
        struct nk_buf previous = op->keys;
        op->keys = sort->merged;
        sort->merged = previous;
        nk_buf_clear(&sort->merged);
    }
    sort->run_length = 0;
    op->has_more = op->range->limit > 0 && key_count_of(op) > (uint64_t)op->range->limit;
    if (op->has_more) {
        op->keys.size = (size_t)op->range->limit * sizeof(ProtobufCBinaryData);
    }
    return true;
}

/* ---- Fields ---- */

/* Returns the size of a length-delimited field whose contents have `bytes`. */
static size_t field_bytes_of(size_t bytes)
{
    uint8_t header[WIRE_HEADER_BYTES_MAX];
    return wire_put_header(header, 1, WIRE_BYTES, bytes) + bytes;
}

/* Writes a varint field unless it is 0, and returns its size. */
static size_t put_number(uint8_t *out, uint32_t field, uint64_t number)
{
    return number != 0 ? wire_put_header(out, field, WIRE_VARINT, number) : 0;
}

/* Writes the fields that precede the keys or the nested responses, and returns their size. `header`
 * is NULL for a nested operation. As in etcd, its header then has only a revision, and that of a
 * nested transaction is empty. */
static size_t put_leading_fields(const struct etcd_txn_op *op, const etcd_header *header,
                                 uint8_t out[static FIELDS_BYTES_MAX])
{
    if (op->is_partial) {
        return 0;
    }
    bool is_txn = op->message.op_case == KEYSPACE_PB(OP__OP_CONDITION);
    etcd_header nested = ETCD_PB(RESPONSE_HEADER__INIT);
    nested.revision = is_txn ? 0 : op->result->revision;
    const ProtobufCMessage *message = header != NULL ? &header->base : &nested.base;
    size_t size =
        wire_put_header(out, FIELD_HEADER, WIRE_BYTES, protobuf_c_message_get_packed_size(message));
    size += protobuf_c_message_pack(message, out + size);
    if (is_txn) {
        size += put_number(out + size, FIELD_TXN_SUCCEEDED, op->result->succeeded);
    } else if (op->message.op_case == KEYSPACE_PB(OP__OP_DELETE_RANGE)) {
        size += put_number(out + size, FIELD_DELETION_DELETED, op->result->deleted);
    }
    return size;
}

/* Writes the fields that follow the keys, and returns their size. */
static size_t put_trailing_fields(const struct etcd_txn_op *op,
                                  uint8_t out[static FIELDS_BYTES_MAX])
{
    if (op->message.op_case != KEYSPACE_PB(OP__OP_RANGE) || op->is_partial) {
        return 0;
    }
    size_t size = put_number(out, FIELD_RANGE_MORE, op->has_more);
    return size + put_number(out + size, FIELD_RANGE_COUNT, (uint64_t)op->count);
}

/* The field numbers of an operation's response within a ResponseOp, and of its keys. */
static const struct {
    uint32_t response;
    uint32_t keys;
} fields_by_kind[] = {
    [KEYSPACE_PB(OP__OP_CONDITION)] = {ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_TXN), 0},
    [KEYSPACE_PB(OP__OP_RANGE)] = {ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_RANGE), FIELD_RANGE_KVS},
    [KEYSPACE_PB(OP__OP_PUT)] = {ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_PUT), FIELD_PUT_PREV_KV},
    [KEYSPACE_PB(OP__OP_DELETE_RANGE)] = {ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_DELETE_RANGE),
                                          FIELD_DELETION_PREV_KVS},
};

/* ---- Responses ----
 *
 * These functions continue at txn->key_index, and return false if `work` is used up first. */

/* Sorts and measures the response of an executed operation, whose nested operations have been
 * measured. */
static bool measure_response(struct etcd_txn *txn, size_t index, const etcd_header *header,
                             int64_t *work)
{
    struct etcd_txn_op *op = etcd_txn_op_at(txn, index);
    bool is_sorted = op->range != NULL && etcd_range_needs_sort(op->range);
    if (is_sorted && txn->key_index == 0 && !sort_keys(&txn->sort, op, work)) {
        return false;
    }

    /* A slice measures at least one key, so that the next slice does not sort the keys again. */
    while (txn->key_index < key_count_of(op)) {
        ProtobufCBinaryData *key = &keys_of(op)[txn->key_index++];
        if (is_sorted && op->range->keys_only) {
            remove_value(key);
        }
        op->packed_bytes += field_bytes_of(key->len);
        if ((*work -= VISIT_WORK) <= 0) {
            return false;
        }
    }
    uint8_t fields[FIELDS_BYTES_MAX];
    op->packed_bytes += put_leading_fields(op, index == 0 ? header : NULL, fields);
    op->packed_bytes += put_trailing_fields(op, fields);
    for (size_t i = index + 1; i < op->end; i = etcd_txn_op_at(txn, i)->end) {
        const struct etcd_txn_op *nested = etcd_txn_op_at(txn, i);
        if (nested->result != NULL) {
            op->packed_bytes += field_bytes_of(field_bytes_of(nested->packed_bytes));
        }
    }
    return true;
}

/* Appends the response of an executed operation. That of a transaction is completed by the
 * responses of the following operations. */
static bool write_response(struct etcd_txn *txn, size_t index, const etcd_header *header,
                           int64_t *work, struct nk_buf *out)
{
    const struct etcd_txn_op *op = etcd_txn_op_at(txn, index);
    uint8_t fields[FIELDS_BYTES_MAX];
    if (txn->key_index == 0) {
        if (index == 0) {
            nk_buf_reserve(out, op->packed_bytes + 2 * WIRE_HEADER_BYTES_MAX);
            if (txn->is_streamed) {
                wire_add_header(out, FIELD_STREAM_RANGE, WIRE_BYTES, op->packed_bytes);
            }
        } else {
            wire_add_header(out, FIELD_TXN_RESPONSES, WIRE_BYTES, field_bytes_of(op->packed_bytes));
            wire_add_header(out, fields_by_kind[op->message.op_case].response, WIRE_BYTES,
                            op->packed_bytes);
        }
        size_t size = put_leading_fields(op, index == 0 ? header : NULL, fields);
        nk_buf_append(out, nk_bytes_of(fields, size));
    }
    while (txn->key_index < key_count_of(op)) {
        struct nk_bytes key = nk_bytes_of_binary(keys_of(op)[txn->key_index++]);
        wire_add_header(out, fields_by_kind[op->message.op_case].keys, WIRE_BYTES, key.size);
        nk_buf_append(out, key);
        if ((*work -= VISIT_WORK + (int64_t)key.size) <= 0) {
            return false;
        }
    }
    nk_buf_append(out, nk_bytes_of(fields, put_trailing_fields(op, fields)));
    return true;
}

bool etcd_txn_pack_slice(struct etcd_txn *txn, const etcd_header *header, struct nk_buf *out)
{
    NK_ASSERT(txn->complete_count == txn->op_count);
    int64_t work = GATEWAY_STEP_WORK;
    for (; txn->measured_count < txn->op_count; txn->measured_count++) {
        size_t index = txn->op_count - 1 - txn->measured_count;
        if (etcd_txn_op_at(txn, index)->result != NULL &&
            !measure_response(txn, index, header, &work)) {
            return false;
        }
        txn->key_index = 0;
    }
    for (; txn->written_count < txn->op_count; txn->written_count++) {
        if (etcd_txn_op_at(txn, txn->written_count)->result != NULL &&
            !write_response(txn, txn->written_count, header, &work, out)) {
            return false;
        }
        txn->key_index = 0;
    }
    return true;
}
