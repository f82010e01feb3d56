/* Tests the validation of transactions. */

#include <criterion/criterion.h>

#include "common/base/buf.h"
#include "services/gateway/request/txn.h"

TestSuite(gateway_validate_txn, .timeout = 20);

/* The field numbers of norikv.v1.Op. */
enum { GET = 1, PUT, DELETE, INCREMENT, CHECK };

struct op {
    uint8_t kind;
    const char *key;

    /* The encoding of further fields of the request, or NULL. */
    const char *fields;
};

struct outcome {
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
    bool any_replica;
    size_t idempotency_key_size;
};

/* Validates a transaction of two operations, followed by the fields in `trailer`. */
static struct outcome validate(const struct op ops[static 2], const char *trailer)
{
    static const struct gateway_limits limits = {.key_bytes_max = 8, .value_bytes_max = 4};
    struct nk_buf message = {0};
    for (size_t i = 0; i < 2; i++) {
        const char *fields = ops[i].fields != NULL ? ops[i].fields : "";
        uint8_t key_size = (uint8_t)strlen(ops[i].key);
        uint8_t size = (uint8_t)(2 + key_size + strlen(fields));
        const uint8_t head[] = {0x0a, size + 2, (uint8_t)(ops[i].kind << 3 | 2),
                                size, 0x0a,     key_size};
        nk_buf_append(&message, nk_bytes_of(head, sizeof head));
        nk_buf_append_string(&message, ops[i].key);
        nk_buf_append_string(&message, fields);
    }
    nk_buf_append_string(&message, trailer);
    struct outcome outcome;
    struct nk_text text;
    nk_text_init(&text, outcome.text, sizeof outcome.text);
    struct gateway_validated_request checked = {0};
    struct gateway_txn txn;
    outcome.err = gateway_validate_txn(nk_buf_bytes(&message), &limits, &checked, &txn, &text);
    cr_expect_not(text.truncated);
    outcome.any_replica = checked.any_replica;
    outcome.idempotency_key_size = checked.idempotency_key.size;
    nk_buf_deinit(&message);
    return outcome;
}

Test(gateway_validate_txn, checks_each_operation_and_their_combination)
{
    static const struct {
        struct op ops[2];
        enum nk_err err;
        const char *text;
    } cases[] = {
        {{{PUT, "a{t}", NULL}, {DELETE, "{t}b", NULL}}, NK_OK, ""},
        {{{CHECK, "a", NULL}, {INCREMENT, "a", NULL}}, NK_OK, ""},
        {{{PUT, "t", NULL}, {PUT, "{t}", NULL}}, NK_OK, ""},
        {{{GET, "a", NULL}, {GET, "a", NULL}}, NK_OK, ""},
        {{{GET, "a", NULL}, {CHECK, "a", NULL}}, NK_INVALID, "ops[1]: a transaction cannot"},
        {{{PUT, "a", NULL}, {GET, "a", NULL}}, NK_INVALID, "ops[1]: a transaction cannot"},
        {{{INCREMENT, "a", NULL}, {DELETE, "a", NULL}}, NK_INVALID, "writes the same key"},
        {{{PUT, "{t}a", NULL}, {CHECK, "{u}a", NULL}}, NK_INVALID, "as in cart/{42}/items"},
        {{{PUT, "{}a", NULL}, {PUT, "{}b", NULL}}, NK_INVALID, "same hash tag"},
        {{{PUT, "", NULL}, {PUT, "a", NULL}}, NK_INVALID, "ops[0]: key is empty"},
        {{{CHECK, "a", NULL}, {PUT, "a", "\x12\x05large"}}, NK_TOO_LARGE, "ops[1]: value has 5"},
        {{{CHECK, "a", NULL}, {INCREMENT, "a", "\x12\x01x"}}, NK_INVALID, "malformed"},
        {{{CHECK, "a", NULL}, {INCREMENT, "a", "\x22\x01x"}}, NK_INVALID, "not on an operation"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct outcome outcome = validate(cases[i].ops, "");
        cr_expect_eq(outcome.err, cases[i].err, "case %zu", i);
        cr_expect(strstr(outcome.text, cases[i].text) != NULL, "case %zu: %s", i, outcome.text);
    }
}

Test(gateway_validate_txn, only_a_write_has_an_idempotency_key)
{
    static const struct op writes[] = {{CHECK, "a", NULL}, {PUT, "a", NULL}};
    static const struct op gets[] = {{GET, "a", NULL}, {GET, "a", NULL}};
    cr_expect_eq(validate(writes, "\x12\x01x\x12\x02id").idempotency_key_size, 2);
    cr_expect_eq(validate(gets, "\x12\x02id").idempotency_key_size, 0);
    cr_expect_eq(validate(writes, "\x12\x01\xff").err, NK_INVALID);
    cr_expect_eq(validate(writes, "\x10\x01").err, NK_INVALID);
}

Test(gateway_validate_txn, a_follower_serves_it_only_if_every_get_allows_that)
{
    static const struct op gets[] = {
        {GET, "a", NULL}, {GET, "a", "\x12\x08stale_ok"}, {GET, "a", "\x12\x08stale_ok"}};
    cr_expect_not(validate(&gets[0], "").any_replica);
    cr_expect(validate(&gets[1], "").any_replica);
}
