/* Uses the input as the body of POST /kv, POST /batch, POST /txn and etcd's
 * routes. A rejected input must produce a valid message. An accepted body must survive being
 * written as JSON and read again, and its memory must stay within the documented bound. */

#include "common/base/assert.h"
#include "common/base/utf8.h"
#include "common/data_json/data_json.h"
#include "proto/etcd/v3/rpc.pb-c.h"
#include "proto/frame.h"
#include "proto/wire.h"
#include "services/gateway/http/json_request.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

/* Returns whether a body can contain the message. JSON numbers end at INT64_MAX, so a larger number
 * that was given as a string cannot be read again. */
static bool is_rereadable(const char *reason)
{
    return strstr(reason, "too big integer") == NULL && strstr(reason, "elements") == NULL;
}

static void check_round_trip(const ProtobufCMessageDescriptor *type, struct nk_bytes packed)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const ProtobufCMessage *message = nk_unpack(type, packed, &arena);
    NK_ASSERT(message != NULL);
    struct nk_buf text = {0};
    struct nk_json json;
    nk_json_init(&json, &text);
    nk_data_json_write(&json, message, 0);

    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    nk_arena_reset(&arena);
    message = nk_data_json_read(type, nk_buf_bytes(&text), &arena, &reason);
    NK_ASSERT(message != NULL || !is_rereadable(memory));
    NK_ASSERT(arena.used_bytes <= text.size + 128 * NK_DATA_JSON_ELEMENTS_MAX);
    if (message != NULL) {
        nk_buf_clear(&text);
        nk_pack(message, &text);
        NK_ASSERT(nk_bytes_equal(nk_buf_bytes(&text), packed));
    }
    nk_buf_deinit(&text);
    nk_arena_deinit(&arena);
}

static void check_route(const char *path, struct nk_bytes input)
{
    const struct http_json_route *route = http_json_route_find(path);
    const struct http_parts parts = {.op = route->op, .query = nk_bytes_of_string("")};
    char memory[1024];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct http_json_request request;
    bool valid = http_json_request_read(route, &parts, input, &request, &reason);
    NK_ASSERT(valid == (reason.size == 0));
    NK_ASSERT(nk_utf8_valid(nk_bytes_of_string(memory)));
    NK_ASSERT(valid || request.message.data == NULL);
    if (valid && route->body_type != NULL) {
        check_round_trip(route->body_type, nk_buf_bytes(&request.message));
    }
    nk_buf_deinit(&request.message);
}

/* Checks that protobuf-c accepts a packed request of the etcd API, and appends it as JSON. */
static void write_etcd_request(const ProtobufCMessageDescriptor *type, struct nk_bytes packed,
                               struct nk_buf *out)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    NK_ASSERT(nk_unpack(type, packed, &arena) != NULL);
    nk_arena_deinit(&arena);
    struct nk_etcd_json_writer writer;
    nk_etcd_json_writer_init(&writer, type, packed);
    while (!nk_etcd_json_write_chunk(&writer, out)) {
    }
    nk_etcd_json_writer_deinit(&writer);
}

static void check_etcd_body(const ProtobufCMessageDescriptor *type, struct nk_bytes input)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf messages = {0};
    bool valid = nk_etcd_json_read(type, input, &messages, &reason);
    NK_ASSERT(valid == (reason.size == 0));
    NK_ASSERT(messages.size <= input.size + 16 * NK_DATA_JSON_ELEMENTS_MAX);
    if (valid) {
        struct nk_buf text = {0};
        struct wire_field message;
        for (size_t at = 0; at < messages.size;) {
            NK_ASSERT(wire_next(nk_buf_bytes(&messages), &at, &message) == NK_OK);
            write_etcd_request(type, message.bytes, &text);
        }
        struct nk_buf again = {0};
        NK_ASSERT(nk_etcd_json_read(type, nk_buf_bytes(&text), &again, &reason));
        NK_ASSERT(nk_bytes_equal(nk_buf_bytes(&again), nk_buf_bytes(&messages)));
        nk_buf_deinit(&again);
        nk_buf_deinit(&text);
    }
    nk_buf_deinit(&messages);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    check_route("/kv", nk_bytes_of(data, size));
    check_route("/batch", nk_bytes_of(data, size));
    check_route("/txn", nk_bytes_of(data, size));
    check_etcd_body(&etcdserverpb__txn_request__descriptor, nk_bytes_of(data, size));
    check_etcd_body(&etcdserverpb__watch_request__descriptor, nk_bytes_of(data, size));
    check_etcd_body(&etcdserverpb__alarm_request__descriptor, nk_bytes_of(data, size));
    check_etcd_body(&etcdserverpb__authenticate_request__descriptor, nk_bytes_of(data, size));
    return 0;
}
