/* Examines a request before it is proposed, without reading from disk. */

#include "execute.h"

#include "common/base/warm.h"
#include "proto/wire.h"
#include "services/shardhost/engine/kv/command.h"

#include "outline.h"
#include "view.h"

static void prefetch_head(struct kv *kv, uint64_t id, ProtobufCBinaryData key,
                          struct nk_buf *out_keys)
{
    struct kv_key name;
    struct lsm_entry entry;
    keyspace_head_key(&name, id, nk_bytes_of_binary(key));
    if (lsm_get(kv->db, kv_key_bytes(&name), LSM_MEMORY, &entry, NULL) == NK_WOULD_BLOCK) {
        kv_key_list_add(out_keys, &name);
    }
}

/* Only the heads of the written keys are covered, because conditions usually name the same keys. */
void keyspace_prefetch(struct kv *kv, const write_message *request, struct nk_buf *out_keys)
{
    struct kv_key name;
    struct lsm_entry entry;
    struct keyspace_meta meta;
    kv_key_make(&name, KV_SPACE_KEYSPACE_NAME, nk_bytes_of_binary(request->keyspace));
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(&name), LSM_MEMORY, &entry, &kv->scratch);
    if (err == NK_WOULD_BLOCK) {
        kv_key_list_add(out_keys, &name);
    }
    if (err != NK_OK || request->command_case != KEYSPACE_COMMAND(TXN) ||
        keyspace_meta_decode(nk_buf_bytes(&kv->scratch), &meta) != NK_OK) {
        return;
    }
    for (size_t i = 0; i < nk_min_size(request->txn->n_ops, NK_TXN_OPS_MAX); i++) {
        const op_message *op = request->txn->ops[i];
        if (op->op_case == KEYSPACE_OP(PUT)) {
            prefetch_head(kv, meta.id, op->put->key, out_keys);
        } else if (op->op_case == KEYSPACE_OP(DELETE_RANGE)) {
            prefetch_head(kv, meta.id, op->delete_range->key, out_keys);
        }
    }
}

/* The field numbers of KeyspaceWrite, KeyspaceOp and PutRequest. */
enum { TXN_FIELD = 4, PUT_FIELD = 4, KEY_FIELD = 1 };

/* Returns the contents of a message's first field with a number, or nothing. */
static struct nk_bytes find_field(struct nk_bytes message, uint32_t number)
{
    struct wire_field field;
    for (size_t position = 0; wire_next(message, &position, &field) == NK_OK;) {
        if (field.number == number && field.type == WIRE_BYTES) {
            return field.bytes;
        }
    }
    return (struct nk_bytes){0};
}

/* Returns the key of the first put in a packed KeyspaceWrite, or nothing. */
static struct nk_bytes peek_key(struct nk_bytes request)
{
    struct nk_bytes txn = find_field(request, TXN_FIELD);
    struct nk_bytes put = {0};
    struct wire_field op;
    for (size_t position = 0; put.size == 0 && wire_next(txn, &position, &op) == NK_OK;) {
        put = op.type == WIRE_BYTES ? find_field(op.bytes, PUT_FIELD) : put;
    }
    return find_field(put, KEY_FIELD);
}

void kv_warm_puts(const struct kv *kv, const struct nk_bytes *commands, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    uint8_t bytes[NK_WARM_GROUP_MAX][KEYSPACE_PREFIX_BYTES + WARM_KEY_BYTES_MAX];
    struct nk_bytes heads[NK_WARM_GROUP_MAX] = {0};
    const struct lsm_db *dbs[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes key = peek_key(kv_command_peek_request(commands[i]));
        if (key.size > 0) {
            struct kv_key head;
            key.size = nk_min_size(key.size, WARM_KEY_BYTES_MAX);
            keyspace_head_key(&head, kv->recent_keyspace_id, key);
            heads[found] = nk_bytes_of(memcpy(bytes[found], head.bytes, head.size), head.size);
            dbs[found++] = kv->db;
        }
    }
    if (found > 0) {
        lsm_warm_keys(dbs, heads, found);
    }
}

/* ---- Quotas ---- */

bool kv_txn_exceeds_quota(struct kv *kv, const struct keyspace_outline *write)
{
    if (write->command != KEYSPACE_COMMAND(TXN) || write->quota_bytes == 0) {
        return false;
    }
    struct kv_reader reader;
    kv_reader_acquire(kv, &reader);
    struct keyspace_view view = {.reader = &reader, .reach = LSM_MEMORY};
    bool exceeds = keyspace_view_select(&view, keyspace_outline_name(write)) == NK_OK &&
                   keyspace_exceeds_quota(&view.meta, write->quota_bytes);
    keyspace_view_deinit(&view);
    kv_reader_release(&reader);
    return exceeds;
}

/* ---- Bounds on the work of a command ---- */

/* Returns whether a comparison reads no more than its own size. A test for equality reads a value
 * only if the operand has the same size. */
static bool comparison_is_bounded(const Etcdserverpb__Compare *compare)
{
    return compare->range_end.len == 0 &&
           (compare->target != ETCDSERVERPB__COMPARE__COMPARE_TARGET__VALUE ||
            compare->result == ETCDSERVERPB__COMPARE__COMPARE_RESULT__EQUAL ||
            compare->result == ETCDSERVERPB__COMPARE__COMPARE_RESULT__NOT_EQUAL);
}

/* Applying a transaction does not read its ranges, so they count like single keys. */
static size_t bound_txn(const txn_message *txn)
{
    size_t count = txn->n_ops;
    bool is_bounded = true;
    for (size_t i = 0; i < txn->n_ops; i++) {
        const op_message *op = txn->ops[i];
        if (op->op_case == KEYSPACE_OP(CONDITION)) {
            count += op->condition->n_compare;
            for (size_t k = 0; k < op->condition->n_compare; k++) {
                is_bounded &= comparison_is_bounded(op->condition->compare[k]);
            }
        } else if (op->op_case == KEYSPACE_OP(PUT)) {
            is_bounded &= !op->put->ignore_value;
        } else if (op->op_case == KEYSPACE_OP(DELETE_RANGE)) {
            is_bounded &= op->delete_range->range_end.len == 0;
        }
    }
    return is_bounded ? count : count + NK_KEYSPACE_READ_KEYS_MAX;
}

/* Counts the keys of the lease. The keys that unapplied entries attach to it have been counted with
 * those entries, and can be deleted only once. */
static size_t bound_revocation(struct kv *kv, const write_message *request)
{
    struct kv_reader reader;
    kv_reader_acquire(kv, &reader);
    struct keyspace_view view = {.reader = &reader, .reach = LSM_MEMORY};
    enum nk_err err = keyspace_view_select(&view, nk_bytes_of_binary(request->keyspace));
    struct keyspace_cursor cursor;
    keyspace_open_attachments(&cursor, &view, request->revoke_lease, (struct nk_bytes){0});
    while (err == NK_OK) {
        err = keyspace_next_key(&cursor, &(struct nk_bytes){0});
    }
    err = keyspace_cursor_finish(&cursor, err);
    keyspace_view_deinit(&view);
    kv_reader_release(&reader);
    return err == NK_OK ? view.work : NK_KEYSPACE_READ_KEYS_MAX;
}

size_t keyspace_record_bound(struct kv *kv, const write_message *request)
{
    switch (request->command_case) {
    case KEYSPACE_COMMAND(TXN):
        return bound_txn(request->txn);
    case KEYSPACE_COMMAND(REVOKE_LEASE):
        return bound_revocation(kv, request);
    case KEYSPACE_COMMAND(CHUNK):
        return request->chunk->n_kvs + request->chunk->n_lease_id;
    case KEYSPACE_COMMAND(GRANT_LEASE):
    case KEYSPACE_COMMAND(RENEW_LEASE):
        return 1;
    default:
        return NK_KEYSPACE_READ_KEYS_MAX;
    }
}
