#pragma once

/* Validates transactions. This module performs no I/O. */

#include "services/gateway/request/op_list.h"

/* The operations of a valid transaction. The keys point into the message. */
struct gateway_txn {
    size_t count;
    struct {
        enum gateway_op op;
        struct nk_bytes key;
    } ops[NK_TXN_OPS_MAX];
};

/* Validates a TxnRequest and each of its operations.
 *
 * In *out_checked, `key` is the first key, which has the same routing key as all others. A
 * read-only transaction has no idempotency key, because its response is not stored. Errors are
 * reported as in gateway_validate_key_value. */
enum nk_err gateway_validate_txn(struct nk_bytes message, const struct gateway_limits *limits,
                                 struct gateway_validated_request *out_checked,
                                 struct gateway_txn *out_txn, struct nk_text *text);

/* Returns whether a valid transaction contains a put, a delete, an increment or a touch. */
bool gateway_txn_writes_keys(const struct gateway_txn *txn);

/* Returns whether a valid transaction consists of gets. */
static inline bool gateway_txn_is_read_only(const struct gateway_txn *txn)
{
    return txn->ops[0].op == GATEWAY_OP_GET;
}
