#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/hash.h"
#include "common/base/limits.h"
#include "proto/norikv/internal/v1/watch.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "tests/unit/gateway/http/fixture.h"

TestSuite(gateway_http, .timeout = 10);

static struct fixture fixture;
static struct test_call test_call;

static void open_joined(void)
{
    fixture_open(&fixture);
    fixture_join(&fixture);
}

static void open_unjoined(void)
{
    fixture_open(&fixture);
}

static void close_fixture(void)
{
    test_call_deinit(&test_call);
    fixture_close(&fixture);
}

static void send_request(const char *method, const char *target, const char *const *headers,
                         const char *body)
{
    test_call_deinit(&test_call);
    fixture_send(&fixture, &test_call, method, target, headers, body);
}

static void expect_response(unsigned status, const char *fields, const char *body)
{
    cr_expect_eq(test_call.response_count, 1);
    cr_expect_eq(test_call.status, status, "%u %s", test_call.status,
                 (const char *)test_call.body.data);
    cr_expect_str_eq(test_call.fields, fields);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&test_call.body), nk_bytes_of_string(body)), "%.*s",
              (int)test_call.body.size, (const char *)test_call.body.data);
}

/* Builds a shardhost response with version 3.14. */
static struct nk_bytes response(enum gateway_op op, bool found, const char *value)
{
    static uint8_t memory[256];
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = 3;
    version.index = 14;
    Norikv__V1__PutResponse put = NORIKV__V1__PUT_RESPONSE__INIT;
    put.version = &version;
    Norikv__V1__GetResponse get = NORIKV__V1__GET_RESPONSE__INIT;
    get.version = found ? &version : NULL;
    get.value.data = (uint8_t *)(uintptr_t)value;
    get.value.len = strlen(value);
    Norikv__V1__DeleteResponse delete = NORIKV__V1__DELETE_RESPONSE__INIT;
    delete.version = &version;
    delete.tombstoned = found;
    const ProtobufCMessage *message = op == GATEWAY_OP_PUT   ? &put.base
                                      : op == GATEWAY_OP_GET ? &get.base
                                                             : &delete.base;
    return nk_bytes_of(memory, protobuf_c_message_pack(message, memory));
}

#define NO_STORE "Cache-Control: no-store\n"
#define VERSION  "\"version\":{\"term\":3,\"index\":14}"
#define ETAG     "ETag: \"3.14\"\n"

Test(gateway_http, put_forwards_all_fields_and_returns_the_version, .init = open_joined,
     .fini = close_fixture)
{
    static const char *const headers[] = {
        "If-Match", "\"1.2\"", "idempotency-key", "once", "X-Other-Header!", "x", NULL};
    send_request("PUT", "/kv/a%2f/%00b?ttl_ms=250", headers, "value");
    cr_expect_eq(test_call.body_max, NK_REQUEST_BYTES_MAX);
    cr_expect_eq(test_call.response_count, 0, "responded before the shardhost replied");
    const Norikv__Internal__V1__ShardRequest *sent = fixture_last_request(&fixture);
    cr_assert_not_null(sent);
    cr_expect_eq(sent->op, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT);
    cr_expect_eq(sent->timeout_ms, fixture.fake.config.limits.request_timeout_ms);
    Norikv__V1__PutRequest *put =
        norikv__v1__put_request__unpack(NULL, sent->request.len, sent->request.data);
    cr_assert_not_null(put);
    cr_expect_eq(put->key.len, 5);
    cr_expect_eq(memcmp(put->key.data, "a//\0b", 5), 0);
    cr_expect_eq(put->value.len, 5);
    cr_expect_eq(memcmp(put->value.data, "value", 5), 0);
    cr_expect_eq(put->ttl_ms, 250);
    cr_expect_str_eq(put->idempotency_key, "once");
    cr_assert_not_null(put->if_match);
    cr_expect_eq(put->if_match->term, 1);
    cr_expect_eq(put->if_match->index, 2);
    norikv__v1__put_request__free_unpacked(put, NULL);

    fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_PUT, true, ""));
    expect_response(200, NO_STORE ETAG, "{" VERSION "}\n");
    cr_expect_str_eq(test_call.type, "application/json");
}

Test(gateway_http, get_returns_the_value_and_etag, .init = open_joined, .fini = close_fixture)
{
    static const char *const methods[] = {"GET", "HEAD"};
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        send_request(methods[i], "/kv/k?consistency=linearizable", NULL, "");
        cr_expect_eq(test_call.body_max, 0);
        const Norikv__Internal__V1__ShardRequest *sent = fixture_last_request(&fixture);
        cr_assert_not_null(sent);
        cr_expect_eq(sent->op, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET);
        Norikv__V1__GetRequest *get =
            norikv__v1__get_request__unpack(NULL, sent->request.len, sent->request.data);
        cr_assert_not_null(get);
        cr_expect_str_eq(get->consistency, "linearizable");
        norikv__v1__get_request__free_unpacked(get, NULL);
        fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_GET, true, "value"));
        expect_response(200, NO_STORE ETAG, "value");
        cr_expect_str_eq(test_call.type, "application/octet-stream");
    }
}

Test(gateway_http, a_missing_key_is_not_found, .init = open_joined, .fini = close_fixture)
{
    send_request("GET", "/kv/k", NULL, "");
    fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_GET, false, ""));
    expect_response(404, NO_STORE, "NOT_FOUND: no such key");
    send_request("GET", "/kv/k", NULL, "");
    fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_GET, true, ""));
    expect_response(200, NO_STORE ETAG, "");
}

Test(gateway_http, get_returns_the_remaining_ttl, .init = open_joined, .fini = close_fixture)
{
    send_request("GET", "/kv/k", NULL, "");
    static const char with_ttl[] = "\x0a\x01v\x12\x04\x08\x03\x10\x0e"
                                   "\x1a\x0e\x0a\x06ttl_ms\x12\x04"
                                   "1500";
    fixture_reply(&fixture, NK_OK, "", nk_bytes_of(with_ttl, sizeof with_ttl - 1));
    expect_response(200, NO_STORE ETAG "Norikv-Ttl-Ms: 1500\n", "v");
}

Test(gateway_http, delete_reports_whether_the_key_existed, .init = open_joined,
     .fini = close_fixture)
{
    static const char *const headers[] = {"If-Match", "\"3.14\"", NULL};
    send_request("DELETE", "/kv/k", headers, "");
    const Norikv__Internal__V1__ShardRequest *sent = fixture_last_request(&fixture);
    cr_assert_not_null(sent);
    cr_expect_eq(sent->op, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE);
    fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_DELETE, true, ""));
    expect_response(200, NO_STORE, "{\"tombstoned\":true," VERSION "}\n");
    cr_expect_str_eq(test_call.type, "application/json");
    send_request("DELETE", "/kv/k", NULL, "");
    fixture_reply(&fixture, NK_OK, "", response(GATEWAY_OP_DELETE, false, ""));
    expect_response(200, NO_STORE, "{\"tombstoned\":false," VERSION "}\n");
}

struct error_case {
    enum nk_err err;
    const char *message;
    unsigned status;
    const char *body;
};

Test(gateway_http, maps_errors_to_http_statuses, .init = open_joined, .fini = close_fixture)
{
    static const struct error_case cases[] = {
        {NK_CONFLICT, "version mismatch: expected 1.2, found 3.14", 412,
         "FAILED_PRECONDITION: version mismatch: expected 1.2, found 3.14"},
        {NK_EXISTS, "key exists: version 3.14", 412, "ALREADY_EXISTS: key exists: version 3.14"},
        {NK_INVALID, "idempotency_key was used", 400, "INVALID_ARGUMENT: idempotency_key was used"},
        {NK_BUSY, "full", 429, "RESOURCE_EXHAUSTED: OVERLOADED: full"},
        {NK_NO_SPACE, "", 507, "RESOURCE_EXHAUSTED: DISK_FULL"},
        {NK_NO_QUORUM, "two of three", 503, "UNAVAILABLE: QUORUM_UNAVAILABLE: two of three"},
        {NK_TIMEOUT, "not in time", 504, "DEADLINE_EXCEEDED: COMMIT_TIMEOUT: not in time"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        send_request("PUT", "/kv/k", NULL, "value");
        fixture_reply(&fixture, cases[i].err, cases[i].message, nk_bytes_of(NULL, 0));
        expect_response(cases[i].status, NO_STORE, cases[i].body);
    }
}

Test(gateway_http, malformed_response_is_a_logged_internal_error, .init = open_joined,
     .fini = close_fixture)
{
    send_request("PUT", "/kv/k", NULL, "value");
    fixture_reply(&fixture, NK_OK, "", nk_bytes_of("\xff", 1));
    cr_expect_eq(test_call.status, 500);
    cr_expect_eq(strncmp((const char *)test_call.body.data, "INTERNAL: internal error, id ", 29), 0,
                 "%s", (const char *)test_call.body.data);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);
}

/* Responds to the poll of a watch of the key "k", with an entry at `index` unless `events` is
 * empty. */
static void respond_to_poll(uint64_t index, const char *events)
{
    uint32_t shard =
        nk_shard_of_key(nk_bytes_of_string("k"), fixture.fake.config.cluster.total_shards);
    Norikv__Internal__V1__WatchEntry entry = NORIKV__INTERNAL__V1__WATCH_ENTRY__INIT;
    entry.shard = shard;
    entry.index = index;
    entry.events = (ProtobufCBinaryData){strlen(events), (uint8_t *)(uintptr_t)events};
    Norikv__Internal__V1__WatchPollResponse poll = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT;
    poll.entries = (Norikv__Internal__V1__WatchEntry *[]){&entry};
    poll.n_entries = entry.events.len > 0;
    poll.shard = &shard;
    poll.cursor = &index;
    poll.n_shard = poll.n_cursor = 1;
    uint8_t memory[256];
    (void)gateway_role_ops.tick(fixture.gateway);
    fixture_reply(&fixture, NK_OK, "",
                  nk_bytes_of(memory, protobuf_c_message_pack(&poll.base, memory)));
    (void)gateway_role_ops.tick(fixture.gateway);
}

Test(gateway_http, malformed_watch_events_are_logged, .init = open_joined, .fini = close_fixture)
{
    send_request("GET", "/watch?key=k", NULL, "");
    respond_to_poll(1, "");
    cr_assert_eq(test_call.status, 200);

    /* An event without a key invalidates the whole response. */
    respond_to_poll(2, "\012\002\010\001");
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);

    /* A truncated version is not detected until the event is converted to JSON. */
    respond_to_poll(2, "\012\010\022\006\012\001k\032\001\010");
    bool is_open = true;
    for (size_t i = 0; i < 10 && is_open; i++) {
        is_open = test_call.source.read(test_call.source.ctx, &test_call.body);
    }
    cr_expect_not(is_open);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 2);
    test_call.source.closed(test_call.source.ctx);
    (void)gateway_role_ops.tick(fixture.gateway);
}

Test(gateway_http, gateway_validates_the_remaining_fields, .init = open_joined,
     .fini = close_fixture)
{
    send_request("GET", "/kv/", NULL, "");
    cr_expect_eq(test_call.status, 400);
    cr_expect_eq(strncmp((const char *)test_call.body.data, "INVALID_ARGUMENT: key is empty", 30),
                 0);
    send_request("GET", "/kv/k?consistency=quorum", NULL, "");
    cr_expect_eq(test_call.status, 400);
    static const char *const headers[] = {"Idempotency-Key", "\xff", NULL};
    send_request("PUT", "/kv/k", headers, "");
    cr_expect_eq(test_call.status, 400);
    static char value[NK_VALUE_BYTES_MAX + 2];
    memset(value, 'v', NK_VALUE_BYTES_MAX + 1);
    send_request("PUT", "/kv/k", NULL, value);
    expect_response(413, NO_STORE,
                    "INVALID_ARGUMENT: value has 1048577 bytes; the limit is 1048576");
    cr_expect_null(fixture_last_request(&fixture));
}

Test(gateway_http, rejects_invalid_headers_before_reading_the_body, .init = open_joined,
     .fini = close_fixture)
{
    static char long_key[4 + NK_KEY_BYTES_MAX + 2] = "/kv/";
    memset(long_key + 4, 'k', NK_KEY_BYTES_MAX + 1);
    static const char *const tag[] = {"If-Match", "\"1\"", NULL};
    static const char *const twice[] = {"If-Match", "\"1.2\"", "If-Match", "\"1.2\"", NULL};
    const struct {
        const char *target;
        const char *const *headers;
        unsigned status;
    } cases[] = {
        {long_key, NULL, 414},        {"/kv/%zz", NULL, 400}, {"/kv/k?ttl_ms=x", NULL, 400},
        {"/kv/k?other=1", NULL, 400}, {"/kv/k", tag, 400},    {"/kv/k", twice, 400},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        send_request("PUT", cases[i].target, cases[i].headers, "value");
        cr_expect_eq(test_call.status, cases[i].status, "case %zu", i);
        cr_expect_eq(test_call.response_count, 1, "case %zu", i);
        cr_expect_eq(test_call.body_max, 0, "case %zu", i);
        cr_expect_eq(strncmp((const char *)test_call.body.data, "INVALID_ARGUMENT: ", 18), 0);
    }
    cr_expect_null(fixture_last_request(&fixture));
}

Test(gateway_http, applies_the_configured_limits)
{
    fixture_open(&fixture);
    fixture.fake.config.limits.max_key_bytes = 2;
    fixture.fake.config.limits.request_max_bytes = 4096;
    send_request("PUT", "/kv/abc", NULL, "");
    expect_response(414, "", "INVALID_ARGUMENT: key has 3 bytes; the limit is 2");
    send_request("PUT", "/kv/ab", NULL, "");
    cr_expect_eq(test_call.body_max, 4096);
    fake_env_advance(&fixture.fake, 2 * fixture.fake.config.limits.request_timeout_ms);
    (void)gateway_role_ops.tick(fixture.gateway);
    cr_expect_eq(test_call.status, 503);
    close_fixture();
}

Test(gateway_http, times_out_without_a_shardhost, .init = open_unjoined, .fini = close_fixture)
{
    send_request("GET", "/kv/k", NULL, "");
    cr_expect_eq(test_call.response_count, 0);
    fake_env_advance(&fixture.fake, fixture.fake.config.limits.request_timeout_ms);
    (void)gateway_role_ops.tick(fixture.gateway);
    cr_expect_eq(test_call.response_count, 1);
    cr_expect_eq(test_call.status, 503);
    cr_expect_eq(strncmp((const char *)test_call.body.data, "UNAVAILABLE: NOT_LEADER", 23), 0, "%s",
                 (const char *)test_call.body.data);
}

Test(gateway_http, stopped_gateway_rejects_immediately, .init = open_joined, .fini = close_fixture)
{
    gateway_abort(fixture.gateway);
    send_request("PUT", "/kv/k", NULL, "value");
    cr_expect_eq(test_call.response_count, 1);
    cr_expect_eq(test_call.status, 503);
}

Test(gateway_http, serves_cluster_metadata, .init = open_joined, .fini = close_fixture)
{
    send_request("GET", "/meta/cluster", NULL, "");
    cr_expect_eq(test_call.status, 200);
    cr_expect_str_eq(test_call.type, "application/json");
    cr_expect_not_null(strstr((const char *)test_call.body.data, "\"epoch\":77"), "%s",
                       (const char *)test_call.body.data);
    cr_expect_not_null(strstr((const char *)test_call.body.data, "{\"id\":\"n1\""));
    send_request("HEAD", "/meta/targets", NULL, "");
    expect_response(200, "Norikv-Cluster: 0100000000000000\n",
                    "[{\"targets\":[\"localhost:8180\"],"
                    "\"labels\":{\"role\":\"shardhost\",\"node_id\":\"n1\"}}]\n");
}

Test(gateway_http, serves_the_console, .init = open_unjoined, .fini = close_fixture)
{
    send_request("GET", "/", NULL, "");
    cr_expect_eq(test_call.status, 200);
    cr_expect_str_eq(test_call.type, "text/html; charset=utf-8");
    cr_expect_not_null(strstr((const char *)test_call.body.data, "<title>NoriKV</title>"));
    send_request("PUT", "/", NULL, "");
    expect_response(405, "Allow: GET, HEAD\n", "UNIMPLEMENTED: method not allowed");
}

Test(gateway_http, serves_empty_metadata_before_joining, .init = open_unjoined,
     .fini = close_fixture)
{
    send_request("GET", "/meta/cluster", NULL, "");
    expect_response(200, "", "{\"epoch\":0,\"nodes\":[],\"shards\":[]}\n");
    send_request("GET", "/meta/targets", NULL, "");
    expect_response(200, "", "[]\n");
}

Test(gateway_http, unsupported_method_returns_allow_header, .init = open_unjoined,
     .fini = close_fixture)
{
    static const char *const methods[] = {"TRACE", "OPTIONS", "get", "NONSENSE", ""};
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        send_request(methods[i], "/kv/k", NULL, "");
        expect_response(405, "Allow: GET, HEAD, PUT, POST, PATCH, DELETE\n",
                        "UNIMPLEMENTED: method not allowed");
        send_request(methods[i], "/meta/cluster", NULL, "");
        expect_response(405, "Allow: GET, HEAD\n", "UNIMPLEMENTED: method not allowed");
    }
    send_request("PUT", "/meta/targets", NULL, "");
    cr_expect_eq(test_call.status, 405);
}

Test(gateway_http, ignores_unknown_paths, .init = open_unjoined, .fini = close_fixture)
{
    static const char *const paths[] = {"/index",         "/txn/",  "/kvx",  "/KV/a",
                                        "/kv%2fa",        "//kv/a", "/meta", "/meta/cluster/",
                                        "/meta/clusters", "*",      "kv/a",  ""};
    for (size_t i = 0; i < NK_COUNT_OF(paths); i++) {
        send_request("GET", paths[i], NULL, "");
        cr_expect_not(test_call.is_route, "%s", paths[i]);
        cr_expect_eq(test_call.response_count, 0, "%s", paths[i]);
    }
}
