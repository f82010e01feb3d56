#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

/* Turns its arguments into a string, so that JSON can be written without escaping the quotes. */
#define JSON(...) #__VA_ARGS__

#define EXPECTED_VERSION                                                                           \
    "expected a version such as {\"term\":1,\"index\":42} or \"1.42\", or \"0.0\" for a missing "  \
    "key"

static struct nk_arena arena;
static struct nk_buf output;
static char error[256];

static void open_arena(void)
{
    nk_arena_init(&arena, 4096, 0);
}

static void close_arena(void)
{
    nk_arena_deinit(&arena);
    nk_buf_deinit(&output);
}

TestSuite(data_json, .init = open_arena, .fini = close_arena, .timeout = 30);

static const ProtobufCMessage *read_txn(struct nk_bytes text)
{
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    return nk_data_json_read(&norikv__v1__txn_request__descriptor, text, &arena, &reason);
}

static const char *write_message(const ProtobufCMessage *message, unsigned flags)
{
    nk_buf_clear(&output);
    struct nk_json json;
    nk_json_init(&json, &output);
    nk_data_json_write(&json, message, flags);
    nk_buf_append_u8(&output, 0);
    return (const char *)output.data;
}

/* Reads a transaction with one operation. Returns the operation as JSON, or the error. */
static const char *rewrite_op(const char *op)
{
    nk_buf_clear(&output);
    nk_buf_printf(&output, "{\"ops\":[%s]}", op);
    const Norikv__V1__TxnRequest *txn = (const void *)read_txn(nk_buf_bytes(&output));
    return txn != NULL ? write_message(&txn->ops[0]->base, 0) : error;
}

/* clang-format off */
static const struct {
    const char *input;
    const char *output;
} op_cases[] = {
    /* Text and base64 */
    {JSON({"get":{"key":"a\u0000\n\"\\é\u001f"}}), JSON({"get":{"key":"a\u0000\n\"\\é\u001f"}})},
    {JSON({"get":{"key_base64":"w6k="}}), JSON({"get":{"key":"é"}})},
    {JSON({"put":{"value_base64":"7aCA","key":"k"}}),
     JSON({"put":{"key":"k","value_base64":"7aCA"}})},
    {JSON({"get":{"key_base64":"w6k"}}), "ops[0].get.key_base64: expected base64 with padding"},
    {JSON({"get":{"key_base64":"w6k=\u0000"}}),
     "ops[0].get.key_base64: expected base64 with padding"},
    {JSON({"get":{"key":"","key_base64":""}}),
     "ops[0].get.key_base64: the field must not be given both as text and as base64"},
    {JSON({"get":{"consistency":"lease\u0000"}}),
     "ops[0].get.consistency: expected a string without NUL characters"},

    /* Numbers */
    {JSON({"increment":{"delta":9223372036854775807,"ttl_ms":"18446744073709551615"}}),
     JSON({"increment":{"key":"","delta":9223372036854775807,"ttl_ms":18446744073709551615}})},
    {JSON({"increment":{"delta":"-9223372036854775808"}}),
     JSON({"increment":{"key":"","delta":-9223372036854775808}})},
    {JSON({"increment":{"delta":"9223372036854775808"}}),
     "ops[0].increment.delta: expected a signed 64-bit integer"},
    {JSON({"increment":{"delta":-9007199254740991.0,"ttl_ms":3e4}}),
     JSON({"increment":{"key":"","delta":-9007199254740991,"ttl_ms":30000}})},
    {JSON({"increment":{"delta":1.5}}), "ops[0].increment.delta: expected a signed 64-bit integer"},
    {JSON({"increment":{"delta":9007199254740993.0}}),
     "ops[0].increment.delta: expected a signed 64-bit integer"},
    {JSON({"increment":{"delta":-1e300}}),
     "ops[0].increment.delta: expected a signed 64-bit integer"},
    {JSON({"increment":{"ttl_ms":-1.0}}),
     "ops[0].increment.ttl_ms: expected a non-negative integer"},
    {JSON({"increment":{"ttl_ms":-1}}), "ops[0].increment.ttl_ms: expected a non-negative integer"},

    /* Versions */
    {JSON({"check":{"if_match":"3.14"}}),
     JSON({"check":{"key":"","if_match":{"term":3,"index":14}}})},
    {JSON({"check":{"if_match":null}}),
     "ops[0].check.if_match: " EXPECTED_VERSION},
    {JSON({"check":{"if_match":3.14}}),
     "ops[0].check.if_match: " EXPECTED_VERSION},

    /* Structure */
    {JSON({"check":{"keys":"a"}}),
     "ops[0].check: unknown field \"keys\"; the valid fields are key, key_base64, if_match"},
    {JSON({"get":{},"put":{}}),
     "ops[0]: expected exactly one of the fields get, put, delete, increment, check, touch"},
    {JSON({"touch":{"key":"a"}}), "ops[0].touch: ttl_ms is required; use 0 to remove the TTL"},
    {JSON([]), "ops[0]: expected an object"},
    {JSON({"get":{"key":"a","key":"b"}}),
     "invalid JSON at column 31: duplicate object key near '\"key\"'"},
};
/* clang-format on */

Test(data_json, reads_operations_or_explains_the_error)
{
    for (size_t i = 0; i < NK_COUNT_OF(op_cases); i++) {
        const char *result = rewrite_op(op_cases[i].input);
        cr_expect_str_eq(result, op_cases[i].output, "%s: %s", op_cases[i].input, result);
    }
}

Test(data_json, limits_the_elements_but_does_not_count_inside_strings)
{
    struct nk_buf text = {0};
    nk_buf_append_string(&text, "{\"idempotency_key\":\"\\\"");
    memset(nk_buf_extend(&text, 2 * NK_DATA_JSON_ELEMENTS_MAX), ',', 2 * NK_DATA_JSON_ELEMENTS_MAX);
    nk_buf_append_string(&text, "\\\\\",\"ops\":[");
    size_t head_size = text.size;
    nk_buf_append_string(&text, "]}");
    cr_expect_not_null(read_txn(nk_buf_bytes(&text)), "%s", error);

    text.size = head_size;
    for (size_t i = 0; i < NK_DATA_JSON_ELEMENTS_MAX / 4; i++) {
        nk_buf_append_string(&text, "{\"get\":{}},");
    }
    nk_buf_append_string(&text, "{\"get\":{}}]}");
    cr_expect_null(read_txn(nk_buf_bytes(&text)));
    cr_expect_not_null(strstr(error, "elements"), "%s", error);
    nk_buf_deinit(&text);
}

Test(data_json, writes_pages_according_to_the_flags)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = 3;
    version.index = 14;
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = (ProtobufCBinaryData){1, (uint8_t[]){0xff}};
    item.version = &version;
    Norikv__V1__ScanResponse page = NORIKV__V1__SCAN_RESPONSE__INIT;
    page.items = (Norikv__V1__KeyValue *[]){&item};
    page.n_items = 1;
    page.next_page_token = (ProtobufCBinaryData){2, (uint8_t[]){0xff, 0xef}};
    cr_expect_str_eq(write_message(&page.base, 0),
                     "{\"items\":[{\"key_base64\":\"/w==\",\"value\":\"\",\"version\":{\"term\":3,"
                     "\"index\":14}}],\"next_page_token\":\"_-8\"}");
    item.ttl_ms = 5;
    cr_expect_str_eq(write_message(&item.base, NK_DATA_JSON_KEYS_ONLY | NK_DATA_JSON_VERSION_TEXT),
                     "{\"key_base64\":\"/w==\",\"version\":\"3.14\",\"ttl_ms\":5}");
}

Test(data_json, distinguishes_a_missing_key_from_an_empty_value)
{
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    cr_expect_str_eq(write_message(&response.base, 0), "{}");
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    response.version = &version;
    cr_expect_str_eq(write_message(&response.base, NK_DATA_JSON_VERSION_TEXT),
                     "{\"value\":\"\",\"version\":\"0.0\"}");
}
