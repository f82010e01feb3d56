/* Collects the pages of a transaction's results, and builds etcd's response (txn.h). */

#include "services/gateway/etcd/txn.h"

#include <stdlib.h>

static etcd_key_value **keys_of(const struct etcd_txn_op *op)
{
    return (etcd_key_value **)op->keys.data;
}

static size_t key_count_of(const struct etcd_txn_op *op)
{
    return op->keys.size / sizeof(etcd_key_value *);
}

/* ---- Pages ---- */

static void add_page(struct etcd_txn_op *op, const keyspace_page *page)
{
    op->page = page;
    nk_buf_append(&op->keys, nk_bytes_of(page->kvs, page->n_kvs * sizeof(etcd_key_value *)));
}

bool etcd_txn_add_results(struct etcd_txn *txn, const keyspace_response *response)
{
    for (size_t i = 0; i < response->n_results; i++) {
        const keyspace_result *result = response->results[i];
        if (result->op >= txn->op_count) {
            return false;
        }
        struct etcd_txn_op *op = etcd_txn_op_at(txn, result->op);
        op->result = result;
        if (result->page != NULL) {
            op->count = result->page->count;
            add_page(op, result->page);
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
        add_page(op, page);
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
    if (op->page != NULL) {
        read->range.key = op->page->next_key;
        read->range.limit -= range->limit > 0 ? (int64_t)key_count_of(op) : 0;
    }
    norikv__internal__v1__keyspace_op__init(&read->op);
    read->op.op_case = KEYSPACE_PB(OP__OP_RANGE);
    read->op.range = &read->range;
    read->op.position = op->result->position;
    read->op.skip_count = op->page != NULL;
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

/* ---- Sorting ---- */

/* Each element carries the request, because qsort passes no context. */
struct sorted_key {
    etcd_key_value *key;
    const etcd_range_request *range;
};

static int compare_numbers(int64_t a, int64_t b)
{
    return (a > b) - (a < b);
}

static int compare_binary(ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    return nk_bytes_compare(nk_bytes_of_binary(a), nk_bytes_of_binary(b));
}

static int compare_targets(const etcd_range_request *range, const etcd_key_value *a,
                           const etcd_key_value *b)
{
    switch (range->sort_target) {
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__VERSION):
        return compare_numbers(a->version, b->version);
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__CREATE):
        return compare_numbers(a->create_revision, b->create_revision);
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__MOD):
        return compare_numbers(a->mod_revision, b->mod_revision);
    case ETCD_PB(RANGE_REQUEST__SORT_TARGET__VALUE):
        return compare_binary(a->value, b->value);
    default:
        return compare_binary(a->key, b->key);
    }
}

/* Keys with equal targets stay in ascending order, whatever the requested order is. */
static int compare_sorted_keys(const void *left, const void *right)
{
    const struct sorted_key *a = left;
    const struct sorted_key *b = right;
    int order = a->range->sort_order == ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND)
                    ? compare_targets(a->range, b->key, a->key)
                    : compare_targets(a->range, a->key, b->key);
    return order != 0 ? order : compare_binary(a->key->key, b->key->key);
}

/* Sorts the keys, and then applies the parts of the request that the shardhost has not seen. */
static void sort_response(struct etcd_txn *txn, const etcd_range_request *range,
                          Etcdserverpb__RangeResponse *response)
{
    struct sorted_key *sorted = nk_arena_alloc(txn->arena, response->n_kvs * sizeof *sorted);
    for (size_t i = 0; i < response->n_kvs; i++) {
        sorted[i] = (struct sorted_key){response->kvs[i], range};
    }
    qsort(sorted, response->n_kvs, sizeof *sorted, compare_sorted_keys);
    response->more = range->limit > 0 && response->n_kvs > (size_t)range->limit;
    response->n_kvs = response->more ? (size_t)range->limit : response->n_kvs;
    for (size_t i = 0; i < response->n_kvs; i++) {
        response->kvs[i] = sorted[i].key;
        if (range->keys_only) {
            response->kvs[i]->value = (ProtobufCBinaryData){0};
        }
    }
}

/* ---- Responses ---- */

struct op_response {
    Etcdserverpb__ResponseOp wrapper;
    etcd_header header;
    union {
        ProtobufCMessage base;
        Etcdserverpb__RangeResponse range;
        Etcdserverpb__PutResponse put;
        Etcdserverpb__DeleteRangeResponse deletion;
    };
};

static void build_range(struct etcd_txn *txn, const struct etcd_txn_op *op, struct op_response *out)
{
    etcdserverpb__range_response__init(&out->range);
    out->range.header = &out->header;
    out->range.kvs = keys_of(op);
    out->range.n_kvs = key_count_of(op);
    out->range.more = op->page->more;
    out->range.count = op->count;
    if (etcd_range_needs_sort(op->range)) {
        sort_response(txn, op->range, &out->range);
    }
    out->wrapper.response_case = ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_RANGE);
    out->wrapper.response_range = &out->range;
}

static void build_put(const struct etcd_txn_op *op, struct op_response *out)
{
    etcdserverpb__put_response__init(&out->put);
    out->put.header = &out->header;
    out->put.prev_kv = key_count_of(op) > 0 ? keys_of(op)[0] : NULL;
    out->wrapper.response_case = ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_PUT);
    out->wrapper.response_put = &out->put;
}

static void build_deletion(const struct etcd_txn_op *op, struct op_response *out)
{
    etcdserverpb__delete_range_response__init(&out->deletion);
    out->deletion.header = &out->header;
    out->deletion.deleted = op->result->deleted;
    out->deletion.prev_kvs = keys_of(op);
    out->deletion.n_prev_kvs = key_count_of(op);
    out->wrapper.response_case = ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_DELETE_RANGE);
    out->wrapper.response_delete_range = &out->deletion;
}

/* Packs the response of the condition at `index`, whose operations have their responses. */
static void pack_txn(struct etcd_txn *txn, size_t index, struct op_response *responses,
                     etcd_header *header, struct nk_buf *out)
{
    const struct etcd_txn_op *op = etcd_txn_op_at(txn, index);
    Etcdserverpb__TxnResponse response = ETCD_PB(TXN_RESPONSE__INIT);
    response.header = header;
    response.succeeded = op->result->succeeded;
    Etcdserverpb__ResponseOp *list[2 * ETCD_TXN_OPS_MAX];
    response.responses = list;
    for (size_t i = index + 1; i < op->end; i = etcd_txn_op_at(txn, i)->end) {
        if (etcd_txn_op_at(txn, i)->result != NULL) {
            NK_ASSERT(response.n_responses < NK_COUNT_OF(list));
            list[response.n_responses++] = &responses[i].wrapper;
        }
    }
    nk_pack(&response.base, out);
    for (size_t i = index + 1; i < op->end; i++) {
        nk_buf_deinit(&etcd_txn_op_at(txn, i)->packed);
    }
}

/* As in etcd, the header of a nested operation has only a revision, and that of a nested
 * transaction is empty. */
static void build_response(struct etcd_txn *txn, size_t index, struct op_response *responses)
{
    struct etcd_txn_op *op = etcd_txn_op_at(txn, index);
    struct op_response *out = &responses[index];
    etcdserverpb__response_op__init(&out->wrapper);
    etcdserverpb__response_header__init(&out->header);
    if (op->message.op_case == KEYSPACE_PB(OP__OP_CONDITION)) {
        pack_txn(txn, index, responses, &out->header, &op->packed);
        out->wrapper.response_case = ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_TXN);
        out->wrapper.response_txn = nk_binary_of(nk_buf_bytes(&op->packed));
        return;
    }
    out->header.revision = op->result->revision;
    if (op->message.op_case == KEYSPACE_PB(OP__OP_RANGE)) {
        build_range(txn, op, out);
    } else if (op->message.op_case == KEYSPACE_PB(OP__OP_PUT)) {
        build_put(op, out);
    } else {
        build_deletion(op, out);
    }
}

void etcd_txn_pack_response(struct etcd_txn *txn, etcd_header *header, struct nk_buf *out)
{
    NK_ASSERT(txn->complete_count == txn->op_count);

    /* The reverse order builds the operations of a transaction before the transaction itself. */
    struct op_response *responses = nk_arena_alloc(txn->arena, txn->op_count * sizeof *responses);
    for (size_t i = txn->op_count - 1; i > 0; i--) {
        if (etcd_txn_op_at(txn, i)->result != NULL) {
            build_response(txn, i, responses);
        }
    }
    if (etcd_txn_op_at(txn, 0)->message.op_case == KEYSPACE_PB(OP__OP_CONDITION)) {
        pack_txn(txn, 0, responses, header, out);
    } else {
        build_response(txn, 0, responses);
        responses[0].header = *header;
        nk_pack(&responses[0].base, out);
    }
}
