#include "services/gateway/etcd/txn.h"

#include <stdlib.h>

#define EMPTY_KEY    ETCD_ERROR(NK_INVALID, "etcdserver: key is not provided")
#define TOO_MANY_OPS ETCD_ERROR(NK_INVALID, ETCD_TOO_MANY_OPS_TEXT)

static struct etcd_error add_txn(struct etcd_txn *txn, const etcd_txn_request *request,
                                 int32_t guard, size_t ops_max);

/* ---- Duplicate keys ---- */

/* A put or a deletion within a branch. `owner` is the operation of the branch that contains it. */
struct write {
    struct nk_key_range range;
    size_t owner;
    bool is_put;
};

/* Orders writes by their first key, and a deletion before a put. */
static int compare_writes(const void *left, const void *right)
{
    const struct write *a = left;
    const struct write *b = right;
    int order = nk_bytes_compare(a->range.start, b->range.start);
    return order != 0 ? order : a->is_put - b->is_put;
}

static bool ends_later(const struct write *a, const struct write *b)
{
    return b == NULL || (b->range.end.size > 0 && nk_key_range_ends_after(a->range, b->range.end));
}

/* Returns whether a put overlaps a write of another owner. The writes must be sorted. */
static bool has_overlap(const struct write *writes, size_t count)
{
    /* The deletion that ends last, and the one that ends last among those of the other owners. */
    const struct write *longest = NULL;
    const struct write *runner_up = NULL;
    for (const struct write *write = writes; write < writes + count; write++) {
        bool owns_longest = longest != NULL && longest->owner == write->owner;
        if (write->is_put) {
            const struct write *deletion = owns_longest ? runner_up : longest;
            if ((deletion != NULL &&
                 nk_key_range_ends_after(deletion->range, write->range.start)) ||
                (write > writes && compare_writes(write - 1, write) == 0 &&
                 write[-1].owner != write->owner)) {
                return true;
            }
        } else if (ends_later(write, longest)) {
            runner_up = owns_longest ? runner_up : longest;
            longest = write;
        } else if (!owns_longest && ends_later(write, runner_up)) {
            runner_up = write;
        }
    }
    return false;
}

/* Returns whether two operations of the branch that starts at `first` could put the same key, or
 * put and delete it. The writes within one operation are checked with its own branches. */
static bool has_duplicate_key(const struct etcd_txn *txn, size_t first)
{
    struct nk_arena bounds;
    nk_arena_init(&bounds, NK_KIB, 0);
    struct write *writes = nk_arena_alloc(&bounds, (txn->op_count - first) * sizeof *writes);
    size_t count = 0;
    for (size_t i = first, owner = first; i < txn->op_count; i++) {
        owner = i == etcd_txn_op_at(txn, owner)->end ? i : owner;
        const keyspace_op *op = &etcd_txn_op_at(txn, i)->message;
        if (op->op_case == KEYSPACE_PB(OP__OP_PUT)) {
            writes[count++] =
                (struct write){{.start = nk_bytes_of_binary(op->put->key)}, owner, true};
        } else if (op->op_case == KEYSPACE_PB(OP__OP_DELETE_RANGE)) {
            struct nk_bytes key = nk_bytes_of_binary(op->delete_range->key);
            struct nk_bytes end = nk_bytes_of_binary(op->delete_range->range_end);
            uint8_t *storage = nk_arena_alloc(&bounds, etcd_range_bytes(key, end));
            writes[count++] = (struct write){etcd_range_copy(key, end, storage), owner, false};
        }
    }
    qsort(writes, count, sizeof *writes, compare_writes);
    bool found = has_overlap(writes, count);
    nk_arena_deinit(&bounds);
    return found;
}

/* ---- Operations ---- */

static struct etcd_txn_op *append_op(struct etcd_txn *txn, int32_t guard,
                                     Norikv__Internal__V1__KeyspaceOp__OpCase kind)
{
    if (guard != 0) {
        size_t condition = (size_t)abs(guard) - 1;
        NK_ASSERT(condition < txn->op_count);
        NK_ASSERT(etcd_txn_op_at(txn, condition)->message.op_case == KEYSPACE_PB(OP__OP_CONDITION));
    }
    struct etcd_txn_op *op = nk_arena_alloc(txn->arena, sizeof *op);
    *op = (struct etcd_txn_op){.message = KEYSPACE_PB(OP__INIT), .end = ++txn->op_count};
    keyspace_op *message = &op->message;
    message->guard = guard;
    message->op_case = kind;
    nk_buf_append(&txn->ops, nk_bytes_of(&message, sizeof(keyspace_op *)));
    return op;
}

/* Returns the number of keys that etcd reads before it sorts them, or 0 for all keys. If a request
 * has only a sort target, etcd sorts just the first keys, and one more than the limit. */
static int64_t limit_before_sort(const etcd_range_request *range)
{
    bool reads_all = range->sort_order != ETCD_PB(RANGE_REQUEST__SORT_ORDER__NONE) ||
                     etcd_range_has_revision_bounds(range);
    return reads_all || range->limit <= 0 || range->limit == INT64_MAX ? 0 : range->limit + 1;
}

static struct etcd_error add_range(struct etcd_txn *txn, const etcd_range_request *range,
                                   int32_t guard)
{
    if (range->key.len == 0) {
        return EMPTY_KEY;
    }
    if ((uint32_t)range->sort_order > ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND) ||
        (uint32_t)range->sort_target > ETCD_PB(RANGE_REQUEST__SORT_TARGET__VALUE)) {
        return ETCD_ERROR(NK_INVALID, "etcdserver: invalid sort option");
    }
    etcd_range_request *copy = nk_arena_alloc(txn->arena, sizeof *copy);
    *copy = *range;
    struct etcd_txn_op *op = append_op(txn, guard, KEYSPACE_PB(OP__OP_RANGE));
    if (etcd_range_needs_sort(range)) {
        copy->limit = limit_before_sort(range);

        /* The additional key shows whether there are more keys than the limit. */
        if (copy->limit == 0 && range->limit > 0 && range->limit < UINT32_MAX) {
            op->message.select_count = (uint32_t)range->limit + 1;
        }
        copy->keys_only &= range->sort_target != ETCD_PB(RANGE_REQUEST__SORT_TARGET__VALUE);
    }
    op->message.range = copy;
    op->range = range;
    return ETCD_OK;
}

static struct etcd_error add_put(struct etcd_txn *txn, Etcdserverpb__PutRequest *put, int32_t guard)
{
    if (put->key.len == 0) {
        return EMPTY_KEY;
    }
    if (put->ignore_value && put->value.len > 0) {
        return ETCD_ERROR(NK_INVALID, "etcdserver: value is provided");
    }
    if (put->ignore_lease && put->lease != 0) {
        return ETCD_ERROR(NK_INVALID, "etcdserver: lease is provided");
    }
    if (put->key.len > NK_KEYSPACE_KEY_BYTES_MAX) {
        return ETCD_TOO_LARGE;
    }
    append_op(txn, guard, KEYSPACE_PB(OP__OP_PUT))->message.put = put;
    txn->has_writes = true;
    return ETCD_OK;
}

static struct etcd_error add_deletion(struct etcd_txn *txn,
                                      Etcdserverpb__DeleteRangeRequest *deletion, int32_t guard)
{
    if (deletion->key.len == 0) {
        return EMPTY_KEY;
    }
    append_op(txn, guard, KEYSPACE_PB(OP__OP_DELETE_RANGE))->message.delete_range = deletion;
    txn->has_writes = true;
    return ETCD_OK;
}

static struct etcd_error add_op(struct etcd_txn *txn, const etcd_request_op *op, int32_t guard,
                                size_t ops_max)
{
    switch (op->request_case) {
    case ETCD_PB(REQUEST_OP__REQUEST_REQUEST_RANGE):
        return add_range(txn, op->request_range, guard);
    case ETCD_PB(REQUEST_OP__REQUEST_REQUEST_PUT):
        return add_put(txn, op->request_put, guard);
    case ETCD_PB(REQUEST_OP__REQUEST_REQUEST_DELETE_RANGE):
        return add_deletion(txn, op->request_delete_range, guard);
    case ETCD_PB(REQUEST_OP__REQUEST_REQUEST_TXN): {
        /* The limit is checked at each level of nesting, because each level copies the bytes of the
         * levels within it. */
        const struct nk_arena *arena = txn->request_arena;
        if (arena->limit_bytes != 0 &&
            arena->used_bytes + 2 * op->request_txn.len > arena->limit_bytes) {
            return ETCD_TOO_LARGE;
        }
        const etcd_txn_request *nested =
            (const void *)nk_unpack(&etcdserverpb__txn_request__descriptor,
                                    nk_bytes_of_binary(op->request_txn), txn->request_arena);
        return nested != NULL ? add_txn(txn, nested, guard, ops_max)
                              : etcd_error_of_decoding(arena);
    }
    default:
        return ETCD_KEY_NOT_FOUND;
    }
}

static struct etcd_error add_branch(struct etcd_txn *txn, etcd_request_op *const *ops, size_t count,
                                    int32_t guard, size_t ops_max)
{
    size_t first = txn->op_count;
    for (size_t i = 0; i < count; i++) {
        struct etcd_error error = add_op(txn, ops[i], guard, ops_max);
        if (error.err != NK_OK) {
            return error;
        }
    }
    txn->has_duplicate_key |= count > 1 && has_duplicate_key(txn, first);
    return ETCD_OK;
}

/* Adds a condition and both of its branches. A nested transaction may have only as many operations
 * as its parents have left of `ops_max`, which also bounds the depth of the recursion. */
static struct etcd_error add_txn(struct etcd_txn *txn, const etcd_txn_request *request,
                                 int32_t guard, size_t ops_max)
{
    size_t count =
        nk_max_size(request->n_compare, nk_max_size(request->n_success, request->n_failure));
    if (count > ops_max) {
        return TOO_MANY_OPS;
    }
    for (size_t i = 0; i < request->n_compare; i++) {
        if (request->compare[i]->key.len == 0) {
            return EMPTY_KEY;
        }
    }
    Norikv__Internal__V1__KeyspaceCondition *condition =
        nk_arena_alloc(txn->arena, sizeof *condition);
    norikv__internal__v1__keyspace_condition__init(condition);
    condition->compare = request->compare;
    condition->n_compare = request->n_compare;
    txn->comparison_count += request->n_compare;
    struct etcd_txn_op *op = append_op(txn, guard, KEYSPACE_PB(OP__OP_CONDITION));
    op->message.condition = condition;

    int32_t number = (int32_t)txn->op_count;
    struct etcd_error error =
        add_branch(txn, request->success, request->n_success, number, ops_max - count);
    if (error.err == NK_OK) {
        error = add_branch(txn, request->failure, request->n_failure, -number, ops_max - count);
    }
    op->end = txn->op_count;
    return txn->op_count + txn->comparison_count > NK_KEYSPACE_OPS_MAX ? TOO_MANY_OPS : error;
}

/* ---- Transactions ---- */

static struct etcd_error add_request(struct etcd_txn *txn, ProtobufCMessage *request)
{
    if (request->descriptor == &etcdserverpb__range_request__descriptor) {
        return add_range(txn, (void *)request, 0);
    }
    if (request->descriptor == &etcdserverpb__put_request__descriptor) {
        return add_put(txn, (void *)request, 0);
    }
    if (request->descriptor == &etcdserverpb__delete_range_request__descriptor) {
        return add_deletion(txn, (void *)request, 0);
    }
    return add_txn(txn, (void *)request, 0, ETCD_TXN_OPS_MAX);
}

struct etcd_error etcd_txn_init(struct etcd_txn *txn, ProtobufCMessage *request,
                                struct nk_arena *request_arena, struct nk_arena *arena)
{
    *txn = (struct etcd_txn){.request_arena = request_arena, .arena = arena};
    struct etcd_error error = add_request(txn, request);

    /* A duplicate key is reported only if all operations are valid, as in etcd. */
    return error.err == NK_OK && txn->has_duplicate_key
               ? ETCD_ERROR(NK_INVALID, ETCD_DUPLICATE_KEY_TEXT)
               : error;
}

void etcd_txn_deinit(struct etcd_txn *txn)
{
    for (size_t i = 0; i < txn->op_count; i++) {
        nk_buf_deinit(&etcd_txn_op_at(txn, i)->keys);
    }
    nk_buf_deinit(&txn->ops);
    nk_buf_deinit(&txn->sort.merged);
}

keyspace_txn etcd_txn_message(const struct etcd_txn *txn)
{
    keyspace_txn message = KEYSPACE_PB(TXN__INIT);
    message.ops = (keyspace_op **)txn->ops.data;
    message.n_ops = txn->op_count;
    return message;
}
