#pragma once

/* Iterates over the operations of a BatchRequest or a TxnRequest without allocating or copying.
 * Both messages hold their norikv.v1.Op messages in field 1. This module performs no I/O. */

#include "services/gateway/request/validation.h"

/* One operation of a Batch or a Txn. */
struct gateway_nested_op {
    /* GATEWAY_OP_GET, PUT, DELETE, INCREMENT, TOUCH or CHECK. */
    enum gateway_op op;

    /* The packed request of that operation, which points into the enclosing message. It has not
     * been validated; see gateway_validate_key_value. */
    struct nk_bytes message;
};

struct gateway_op_list {
    /* The number of operations. */
    size_t count;

    /* The remaining fields are private. */
    struct nk_bytes message;
    size_t position;
};

/* Checks the structure of `message` and positions *out_list before its first operation. The list
 * borrows the message. A copy of the list iterates independently of the original.
 *
 * Returns NK_INVALID if the message is malformed, has no operations, or has an Op in which not
 * exactly one known operation is set. Returns NK_TOO_LARGE if it has more than `count_max`
 * operations or more than NK_REQUEST_BYTES_MAX bytes. On failure, appends the reason to `text`. */
enum nk_err gateway_op_list_open(struct nk_bytes message, size_t count_max,
                                 struct gateway_op_list *out_list, struct nk_text *text);

/* Returns the next operation, or false after the last operation. */
bool gateway_op_list_next(struct gateway_op_list *list, struct gateway_nested_op *out_op);
