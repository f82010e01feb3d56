/* Fuzzes the conversion of etcd transactions. The input is a packed etcdserverpb.TxnRequest.
 *
 * The check for duplicate keys must agree with a comparison of all pairs of operations. The
 * response of an accepted transaction must have one result for each executed operation. */

#include "common/base/assert.h"
#include "services/gateway/etcd/txn.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const keyspace_op *op_at(const struct etcd_txn *txn, size_t index)
{
    return &etcd_txn_op_at(txn, index)->message;
}

static int32_t parent_guard(const struct etcd_txn *txn, int32_t guard)
{
    return op_at(txn, (size_t)(guard > 0 ? guard : -guard) - 1)->guard;
}

static bool are_exclusive(const struct etcd_txn *txn, const keyspace_op *a, const keyspace_op *b)
{
    for (int32_t left = a->guard; left != 0; left = parent_guard(txn, left)) {
        for (int32_t right = b->guard; right != 0; right = parent_guard(txn, right)) {
            if (left == -right) {
                return true;
            }
        }
    }
    return false;
}

static bool writes_key(const keyspace_op *op, struct nk_bytes key)
{
    if (op->op_case != KEYSPACE_PB(OP__OP_DELETE_RANGE)) {
        return op->op_case == KEYSPACE_PB(OP__OP_PUT) &&
               nk_bytes_equal(nk_bytes_of_binary(op->put->key), key);
    }
    int order = nk_bytes_compare(key, nk_bytes_of_binary(op->delete_range->key));
    struct nk_bytes end = nk_bytes_of_binary(op->delete_range->range_end);
    return end.size == 0 ? order == 0
                         : order >= 0 && (nk_bytes_equal(end, nk_bytes_of("", 1)) ||
                                          nk_bytes_compare(key, end) < 0);
}

static bool has_conflicting_pair(const struct etcd_txn *txn)
{
    for (size_t i = 0; i < txn->op_count; i++) {
        const keyspace_op *put = op_at(txn, i);
        for (size_t j = 0; put->op_case == KEYSPACE_PB(OP__OP_PUT) && j < txn->op_count; j++) {
            if (j != i && writes_key(op_at(txn, j), nk_bytes_of_binary(put->put->key)) &&
                !are_exclusive(txn, put, op_at(txn, j))) {
                return true;
            }
        }
    }
    return false;
}

/* Returns the number of operations in a packed TxnResponse, including the transaction itself. */
static size_t count_responses(struct nk_bytes packed, struct nk_arena *arena)
{
    const Etcdserverpb__TxnResponse *response =
        (const void *)nk_unpack(&etcdserverpb__txn_response__descriptor, packed, arena);
    NK_ASSERT(response != NULL && response->header != NULL);
    size_t count = 1;
    for (size_t i = 0; i < response->n_responses; i++) {
        const Etcdserverpb__ResponseOp *op = response->responses[i];
        count += op->response_case == ETCD_PB(RESPONSE_OP__RESPONSE_RESPONSE_TXN)
                     ? count_responses(nk_bytes_of_binary(op->response_txn), arena)
                     : 1;
    }
    return count;
}

/* Executes the transaction without pages. A condition succeeds if it has no comparisons. */
static keyspace_response execute(const struct etcd_txn *txn, struct nk_arena *arena)
{
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    response.results = nk_arena_alloc(arena, txn->op_count * sizeof(keyspace_result *));

    /* For each condition, the guard that it has satisfied, or 0. */
    int32_t *satisfied = nk_arena_alloc(arena, txn->op_count * sizeof *satisfied);
    for (uint32_t i = 0; i < txn->op_count; i++) {
        const keyspace_op *op = op_at(txn, i);
        satisfied[i] = 0;
        if (op->guard == 0 ||
            satisfied[(op->guard > 0 ? op->guard : -op->guard) - 1] == op->guard) {
            keyspace_result *result = nk_arena_alloc(arena, sizeof *result);
            norikv__internal__v1__keyspace_result__init(result);
            result->op = i;
            result->deleted = 1;
            result->succeeded =
                op->op_case == KEYSPACE_PB(OP__OP_CONDITION) && op->condition->n_compare == 0;
            satisfied[i] = (result->succeeded ? 1 : -1) * (int32_t)(i + 1);
            response.results[response.n_results++] = result;
        }
    }
    return response;
}

static void check_response(struct etcd_txn *txn, struct nk_arena *arena)
{
    keyspace_response first = execute(txn, arena);
    NK_ASSERT(etcd_txn_add_results(txn, &first));

    /* These are the packed forms of a=y and b=x. */
    uint8_t keys[][6] = {{0x0a, 1, 'a', 0x2a, 1, 'y'}, {0x0a, 1, 'b', 0x2a, 1, 'x'}};
    keyspace_page page = KEYSPACE_PB(PAGE__INIT);
    page.kvs = (ProtobufCBinaryData[]){{sizeof keys[0], keys[0]}, {sizeof keys[1], keys[1]}};
    page.n_kvs = 2;
    keyspace_result result = KEYSPACE_PB(RESULT__INIT);
    result.page = &page;
    keyspace_response later = KEYSPACE_PB(RESPONSE__INIT);
    later.results = (keyspace_result *[]){&result};
    later.n_results = 1;
    for (size_t remaining_bytes; etcd_txn_next_page(txn, &remaining_bytes) != NULL;) {
        NK_ASSERT(etcd_txn_add_page(txn, &later));
    }

    struct nk_buf packed = {0};
    while (!etcd_txn_pack_slice(txn, &(etcd_header)ETCD_PB(RESPONSE_HEADER__INIT), &packed)) {
    }
    NK_ASSERT(count_responses(nk_buf_bytes(&packed), arena) == first.n_results);
    nk_buf_deinit(&packed);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    ProtobufCMessage *request =
        nk_unpack(&etcdserverpb__txn_request__descriptor, nk_bytes_of(data, size), &arena);
    if (request != NULL) {
        struct etcd_txn txn;
        struct etcd_error error = etcd_txn_init(&txn, request, &arena, &arena);
        if (error.err == NK_OK) {
            NK_ASSERT(!has_conflicting_pair(&txn));
            check_response(&txn, &arena);
        } else if (strcmp(error.text, ETCD_DUPLICATE_KEY_TEXT) == 0) {
            NK_ASSERT(has_conflicting_pair(&txn));
        }
        etcd_txn_deinit(&txn);
    }
    nk_arena_deinit(&arena);
    return 0;
}
