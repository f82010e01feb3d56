/* Tests the iterator over the operations of a Batch or a Txn. */

#include <criterion/criterion.h>

#include "services/gateway/request/op_list.h"

TestSuite(gateway_op_list, .timeout = 20);

#define BYTES(text) nk_bytes_of(text, sizeof(text) - 1)

static void expect_rejected(struct nk_bytes message, enum nk_err err, const char *reason)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_op_list list;
    cr_expect_eq(gateway_op_list_open(message, 2, &list, &text), err);
    cr_expect(strstr(memory, reason) != NULL, "%s", memory);
}

Test(gateway_op_list, returns_the_operations_in_order_and_skips_other_fields)
{
    struct nk_bytes message = BYTES("\x0a\x05\x2a\x03\x0a\x01k"
                                    "\x12\x02id"
                                    "\x0a\x02\x22\x00\x0a\x02\x1a\x00\x0a\x02\x12\x00"
                                    "\x0a\x02\x0a\x00\x78\x01");
    static const enum gateway_op expected[] = {GATEWAY_OP_CHECK, GATEWAY_OP_INCREMENT,
                                               GATEWAY_OP_DELETE, GATEWAY_OP_PUT, GATEWAY_OP_GET};
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_op_list list;
    cr_assert_eq(gateway_op_list_open(message, 5, &list, &text), NK_OK);
    cr_assert_eq(list.count, 5);
    struct gateway_nested_op op;
    for (size_t i = 0; i < list.count; i++) {
        cr_assert(gateway_op_list_next(&list, &op));
        cr_expect_eq(op.op, expected[i]);
        cr_expect(nk_bytes_equal(op.message, i == 0 ? BYTES("\x0a\x01k") : BYTES("")));
    }
    cr_expect_not(gateway_op_list_next(&list, &op));
}

Test(gateway_op_list, rejects_an_op_without_exactly_one_known_operation)
{
    expect_rejected(BYTES("\x0a\x02\x0a\x00\x0a\x00"), NK_INVALID, "ops[1] must contain");
    expect_rejected(BYTES("\x0a\x04\x0a\x00\x12\x00"), NK_INVALID, "ops[0] must contain");
    expect_rejected(BYTES("\x0a\x04\x12\x00\x12\x00"), NK_INVALID, "ops[0] must contain");
    expect_rejected(BYTES("\x0a\x02\x3a\x00"), NK_INVALID, "ops[0] must contain");
    expect_rejected(BYTES("\x0a\x02\x08\x01"), NK_INVALID, "ops[0] must contain");
    expect_rejected(BYTES("\x08\x01"), NK_INVALID, "ops[0] must contain");
}

Test(gateway_op_list, rejects_malformed_empty_and_oversized_lists)
{
    static const uint8_t large[NK_REQUEST_BYTES_MAX + 1];
    expect_rejected(BYTES("\x0a\x02\x0a\x00\x0a\x05"), NK_INVALID, "malformed");
    expect_rejected(BYTES(""), NK_INVALID, "has 0 operations; it must have 1 to 2");
    expect_rejected(BYTES("\x0a\x02\x0a\x00\x0a\x02\x0a\x00\x0a\x02\x0a\x00"), NK_TOO_LARGE,
                    "has 3 operations");
    expect_rejected(nk_bytes_of(large, sizeof large), NK_TOO_LARGE, "the limit is 2097152");
}
