#include "services/gateway/request/op_list.h"

#include "common/base/assert.h"
#include "proto/wire.h"

#define OPS_FIELD 1

/* Decodes a norikv.v1.Op. Protobuf would accept several members of the oneof and keep or merge the
 * last ones. They are rejected here, so that the gateway cannot authorize one operation while the
 * shardhost executes another. */
static bool read_op(struct nk_bytes message, struct gateway_nested_op *out_op)
{
    static const enum gateway_op by_field[] = {
        [1] = GATEWAY_OP_GET,       [2] = GATEWAY_OP_PUT,   [3] = GATEWAY_OP_DELETE,
        [4] = GATEWAY_OP_INCREMENT, [5] = GATEWAY_OP_CHECK, [6] = GATEWAY_OP_TOUCH,
    };
    size_t position = 0;
    struct wire_field field;
    if (wire_next(message, &position, &field) != NK_OK || position != message.size ||
        field.type != WIRE_BYTES || field.number >= NK_COUNT_OF(by_field)) {
        return false;
    }
    *out_op = (struct gateway_nested_op){.op = by_field[field.number], .message = field.bytes};
    return true;
}

enum nk_err gateway_op_list_open(struct nk_bytes message, size_t count_max,
                                 struct gateway_op_list *out_list, struct nk_text *text)
{
    if (message.size > NK_REQUEST_BYTES_MAX) {
        nk_text_printf(text, "the request has %zu bytes; the limit is %zu", message.size,
                       NK_REQUEST_BYTES_MAX);
        return NK_TOO_LARGE;
    }
    size_t count = 0;
    size_t other_fields = 0;
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        struct gateway_nested_op op;
        if (field.number != OPS_FIELD) {
            other_fields++;
        } else if (field.type == WIRE_BYTES && read_op(field.bytes, &op)) {
            count++;
        } else {
            nk_text_printf(
                text,
                "ops[%zu] must contain exactly one of get, put, delete, increment, touch and check",
                count);
            return NK_INVALID;
        }
    }
    if (err != NK_NOT_FOUND || other_fields > GATEWAY_FIELDS_MAX) {
        nk_text_add(text, GATEWAY_MALFORMED_TEXT);
        return NK_INVALID;
    }
    if (count == 0 || count > count_max) {
        nk_text_printf(text, "the request has %zu operations; it must have 1 to %zu", count,
                       count_max);
        return count == 0 ? NK_INVALID : NK_TOO_LARGE;
    }
    *out_list = (struct gateway_op_list){.count = count, .message = message};
    return NK_OK;
}

bool gateway_op_list_next(struct gateway_op_list *list, struct gateway_nested_op *out_op)
{
    struct wire_field field;
    while (wire_next(list->message, &list->position, &field) == NK_OK) {
        if (field.number == OPS_FIELD) {
            bool valid = read_op(field.bytes, out_op);
            NK_ASSERT(valid);
            return true;
        }
    }
    return false;
}
