#include "services/gateway/request/txn.h"

#include "common/base/hash.h"
#include "proto/wire.h"

static enum nk_err read_idempotency_key(struct nk_bytes message, struct nk_bytes *out_key,
                                        struct nk_text *text)
{
    const struct gateway_request_fields *numbers = &gateway_operation_of(GATEWAY_OP_TXN)->fields;
    size_t position = 0;
    struct wire_field field;
    uint64_t retry_until_ms = 0;
    *out_key = (struct nk_bytes){0};
    while (wire_next(message, &position, &field) == NK_OK) {
        bool valid = true;
        if (field.number == numbers->idempotency_key) {
            *out_key = field.bytes;
            valid = field.type == WIRE_BYTES;
        } else if (field.number == numbers->retry_until_ms) {
            retry_until_ms = field.value;
            valid = field.type == WIRE_VARINT;
        }
        if (!valid) {
            nk_text_add(text, GATEWAY_MALFORMED_TEXT);
            return NK_INVALID;
        }
    }
    return gateway_validate_idempotency_key(*out_key, retry_until_ms, text);
}

static bool writes_key(enum gateway_op op)
{
    return op != GATEWAY_OP_GET && op != GATEWAY_OP_CHECK;
}

bool gateway_txn_writes_keys(const struct gateway_txn *txn)
{
    for (size_t i = 0; i < txn->count; i++) {
        if (writes_key(txn->ops[i].op)) {
            return true;
        }
    }
    return false;
}

/* Checks whether the last operation of `txn` may be combined with the earlier operations. */
static enum nk_err check_combination(const struct gateway_txn *txn, struct nk_text *text)
{
    size_t last = txn->count - 1;
    struct nk_bytes key = txn->ops[last].key;
    if ((txn->ops[last].op == GATEWAY_OP_GET) != gateway_txn_is_read_only(txn)) {
        nk_text_add(text, "a transaction cannot combine gets with other operations; read the keys "
                          "first, and pass their versions as if_match");
        return NK_INVALID;
    }

    /* Keys that merely hash to the same shard are rejected too, so that an application does not
     * depend on the number of shards. */
    if (!nk_bytes_equal(nk_routing_key(key), nk_routing_key(txn->ops[0].key))) {
        nk_text_add(text, "the key does not have the same hash tag as ops[0]; all keys "
                          "of a transaction must have the same text in braces, as in "
                          "cart/{42}/items and cart/{42}/total");
        return NK_INVALID;
    }
    for (size_t i = 0; i < last && writes_key(txn->ops[last].op); i++) {
        if (writes_key(txn->ops[i].op) && nk_bytes_equal(txn->ops[i].key, key)) {
            nk_text_printf(text,
                           "ops[%zu] writes the same key; a transaction may write a key only "
                           "once",
                           i);
            return NK_INVALID;
        }
    }
    return NK_OK;
}

/* Validates an operation and appends it to `txn`. Clears *any_replica unless a follower may serve
 * the operation. */
static enum nk_err add_op(struct gateway_txn *txn, const struct gateway_nested_op *op,
                          const struct gateway_limits *limits, bool *any_replica,
                          struct nk_text *text)
{
    struct gateway_validated_request checked = {0};
    enum nk_err err = gateway_validate_key_value(op->op, op->message, limits, &checked, text);
    if (err != NK_OK) {
        return err;
    }
    if (checked.idempotency_key.size > 0) {
        nk_text_add(text, "idempotency_key must be set on the transaction, not on an operation");
        return NK_INVALID;
    }
    *any_replica = *any_replica && checked.any_replica;
    txn->ops[txn->count].op = op->op;
    txn->ops[txn->count].key = checked.key;
    txn->count++;
    return check_combination(txn, text);
}

enum nk_err gateway_validate_txn(struct nk_bytes message, const struct gateway_limits *limits,
                                 struct gateway_validated_request *out_checked,
                                 struct gateway_txn *out_txn, struct nk_text *text)
{
    struct gateway_validated_request checked = {.any_replica = true};
    struct gateway_op_list list;
    enum nk_err err = gateway_op_list_open(message, NK_TXN_OPS_MAX, &list, text);
    if (err == NK_OK) {
        err = read_idempotency_key(message, &checked.idempotency_key, text);
    }
    if (err != NK_OK) {
        return err;
    }
    out_txn->count = 0;
    struct gateway_nested_op op;
    for (size_t i = 0; gateway_op_list_next(&list, &op); i++) {
        char reason[GATEWAY_TEXT_BYTES_MAX];
        struct nk_text reason_text;
        nk_text_init(&reason_text, reason, sizeof reason);
        err = add_op(out_txn, &op, limits, &checked.any_replica, &reason_text);
        if (err != NK_OK) {
            nk_text_printf(text, "ops[%zu]: %s", i, reason);
            return err;
        }
    }
    checked.key = out_txn->ops[0].key;
    if (gateway_txn_is_read_only(out_txn)) {
        checked.idempotency_key = (struct nk_bytes){0};
    }
    *out_checked = checked;
    return NK_OK;
}
