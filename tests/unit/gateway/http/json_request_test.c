#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "services/gateway/http/json_request.h"

TestSuite(http_json_request, .timeout = 10);

static char result[512];

/* Returns the parsed request as JSON, or the error. */
static const char *parse(const char *path, const char *query, const char *idempotency_key,
                         const char *body)
{
    const struct http_json_route *route = http_json_route_find(path);
    struct http_parts parts = {.op = route->op, .query = nk_bytes_of_string(query)};
    if (idempotency_key != NULL) {
        parts.idempotency_key = (struct http_header){nk_bytes_of_string(idempotency_key), 1};
    }
    struct nk_text text;
    nk_text_init(&text, result, sizeof result);
    struct http_json_request request;
    if (http_json_request_read(route, &parts, nk_bytes_of_string(body), &request, &text)) {
        ProtobufCMessage *message = protobuf_c_message_unpack(
            route->body_type != NULL ? route->body_type : &norikv__v1__scan_request__descriptor,
            NULL, request.message.size, request.message.data);
        struct nk_json json;
        nk_buf_clear(&request.message);
        nk_json_init(&json, &request.message);
        nk_data_json_write(&json, message, 0);
        nk_text_add_bytes(&text, nk_buf_bytes(&request.message));
        protobuf_c_message_free_unpacked(message, NULL);
        nk_buf_deinit(&request.message);
    }
    return result;
}

Test(http_json_request, maps_every_scan_parameter)
{
    cr_expect_str_eq(
        parse("/kv",
              "prefix=a+%2B&start=%00&end=%ff&limit=4294967295&page_token=_-8&reverse=1&"
              "keys_only=false&consistency=strong&segment=1&total_segments=2&prefer_snapshot=true",
              NULL, ""),
        "{\"range\":{\"prefix\":\"a +\",\"start\":\"\\u0000\",\"end_base64\":\"/w==\"},"
        "\"limit\":4294967295,\"page_token\":\"_-8\",\"reverse\":true,\"keys_only\":false,"
        "\"consistency\":\"strong\",\"segment\":1,\"total_segments\":2,\"prefer_snapshot\":true}",
        "%s", result);
}

Test(http_json_request, rejects_malformed_scan_parameters)
{
    static const char *const cases[][2] = {
        {"limit=4294967296", "limit \"4294967296\" is not an unsigned 32-bit integer"},
        {"reverse", "reverse \"\" is neither true nor false"},
        {"reverse=true%00", "reverse \"true%00\" is neither true nor false"},
        {"page_token=a/b", "page_token \"a/b\" is not a valid token"},
        {"prefix=100%", "prefix \"100%\" has a % that is not followed by two hexadecimal digits"},
        {"prefix=a&prefix=b", "query parameter \"prefix\" is repeated"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_str_eq(parse("/kv", cases[i][0], NULL, ""), cases[i][1], "%s", result);
    }
}

Test(http_json_request, never_ignores_an_idempotency_key)
{
    static const char with_key[] = "{\"ops\":[],\"idempotency_key\":\"a\"}";
    cr_expect_str_eq(parse("/txn", "", "a", "{}"), with_key);
    cr_expect_str_eq(parse("/txn", "", "a", with_key), with_key);
    cr_expect_not_null(strstr(parse("/txn", "", "b", with_key), "differs"));
    cr_expect_not_null(strstr(parse("/batch", "", "a", "{}"), "does not support"));
    cr_expect_not_null(strstr(parse("/txn", "idempotency_key=a", NULL, "{}"), "is unknown"));
}
