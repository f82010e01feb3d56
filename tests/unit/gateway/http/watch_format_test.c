#include <criterion/criterion.h>

#include "common/base/units.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/http/watch_format.h"

#define BYTES(literal) nk_bytes_of(literal, sizeof(literal) - 1)

static struct nk_buf out;
static char reason_memory[256];

static void free_output(void)
{
    nk_buf_deinit(&out);
}

TestSuite(watch_format, .fini = free_output);

static bool read_request(const char *query, const char *last_event_id, size_t header_count)
{
    const struct http_header header = {nk_bytes_of_string(last_event_id), header_count};
    struct nk_text reason;
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
    bool keys_only = false;
    nk_buf_clear(&out);
    bool valid =
        http_watch_read_request(nk_bytes_of_string(query), &header, &out, &keys_only, &reason);
    cr_assert_eq(valid, reason.size == 0);
    cr_assert_eq(keys_only, valid && strstr(query, "keys_only=true") != NULL);
    return valid;
}

/* Appends the server-sent event for a packed response, and checks the size of each chunk. */
static void write_response(struct nk_bytes packed, bool keys_only)
{
    struct watch_buffer *part = watch_buffer_new(packed);
    const struct watch_response response = {&part, 1, packed.size};
    struct http_watch_writer writer;
    http_watch_writer_init(&writer, &response, keys_only);
    for (bool is_complete = false; !is_complete;) {
        size_t previous_size = out.size;
        is_complete = http_watch_write_chunk(&writer, &out) != HTTP_WATCH_PARTIAL;
        cr_assert(out.size > previous_size && out.size - previous_size <= 64 * NK_KIB);
    }
    watch_buffer_unref(part);
}

static void expect_text(const char *expected)
{
    nk_buf_append_u8(&out, 0);
    cr_assert_str_eq((const char *)out.data, expected);
    nk_buf_clear(&out);
}

Test(watch_format, a_malformed_version_leaves_the_event_incomplete)
{
    write_response(BYTES("\012\010\022\006\012\001k\032\001\010"), false);
    expect_text("data: {\"events\":[");
}

Test(watch_format, the_query_selects_a_key_or_a_range)
{
    cr_assert(read_request("key=a%00&keys_only=true", "", 0));
    cr_assert(nk_bytes_equal(nk_buf_bytes(&out), BYTES("\012\002a\000\050\001")));
    cr_assert(read_request("prefix=", "", 0));
    cr_assert(nk_bytes_equal(nk_buf_bytes(&out), BYTES("\022\000")));
    cr_assert(read_request("end=z&start=s&prefix=p", "", 0));
    cr_assert(nk_bytes_equal(nk_buf_bytes(&out), BYTES("\022\011\012\001p\022\001s\032\001z")));
}

Test(watch_format, a_token_replaces_the_initial_state)
{
    cr_assert(read_request("key=a&send_initial_state=true", "", 1));
    cr_assert(nk_bytes_equal(nk_buf_bytes(&out), BYTES("\012\001a\030\001")));
    cr_assert(read_request("key=a&send_initial_state=true", "-_8", 1));
    cr_assert(nk_bytes_equal(nk_buf_bytes(&out), BYTES("\012\001a\042\002\373\377")));
}

Test(watch_format, malformed_requests_are_rejected)
{
    static const char *const queries[] = {
        "",      "keys_only=true", "key=a&end=b",        "key=a&key=b",
        "key=%", "key=a&limit=1",  "key=a&keys_only=yes"};
    for (size_t i = 0; i < NK_COUNT_OF(queries); i++) {
        cr_assert_not(read_request(queries[i], "", 0), "%s", queries[i]);
    }
    cr_assert_not(read_request("key=a", "a b", 1));
    cr_assert_not(read_request("key=a", "-_8", 2));
}

Test(watch_format, a_value_cannot_forge_fields_of_the_stream)
{
    uint8_t key[] = "k";
    uint8_t value[] = "\r\n\nid: x";
    Norikv__V1__KeyValue kv = NORIKV__V1__KEY_VALUE__INIT;
    kv.key = (ProtobufCBinaryData){1, key};
    kv.value = (ProtobufCBinaryData){sizeof value - 1, value};
    Norikv__V1__Event event = NORIKV__V1__EVENT__INIT;
    event.kv = &kv;
    Norikv__V1__WatchResponse response = NORIKV__V1__WATCH_RESPONSE__INIT;
    response.n_events = 1;
    response.events = (Norikv__V1__Event *[]){&event};
    struct nk_buf packed = {0};
    nk_pack(&response.base, &packed);
    write_response(nk_buf_bytes(&packed), false);
    cr_assert_null(memchr(out.data, '\r', out.size));
    cr_assert_eq(memchr(out.data, '\n', out.size), out.data + out.size - 2);

    nk_buf_clear(&out);
    write_response(nk_buf_bytes(&packed), true);
    expect_text(
        "data: {\"events\":[{\"type\":\"PUT\",\"kv\":{\"key\":\"k\"}}],\"synced\":false}\n\n");
    nk_buf_deinit(&packed);
}

Test(watch_format, large_values_are_written_in_small_chunks)
{
    static const struct {
        const char *unit;
        const char *name;
        const char *encoded_unit;
    } cases[] = {
        {"\001", "value", "\\u0001"},
        {"ab\342\202\254", "value", "ab\342\202\254"},
        {"\377\377\377", "value_base64", "////"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf value = {0};
        struct nk_buf event_text = {0};
        nk_buf_printf(&event_text, "{\"type\":\"PUT\",\"kv\":{\"key\":\"\",\"%s\":\"",
                      cases[i].name);
        for (size_t count = 0; count < 50000; count++) {
            nk_buf_append_string(&value, cases[i].unit);
            nk_buf_append_string(&event_text, cases[i].encoded_unit);
        }
        nk_buf_append(&event_text, nk_bytes_of("\"}}", sizeof "\"}}"));
        Norikv__V1__KeyValue kv = NORIKV__V1__KEY_VALUE__INIT;
        kv.value = (ProtobufCBinaryData){value.size, value.data};
        Norikv__V1__Event event = NORIKV__V1__EVENT__INIT;
        event.kv = &kv;
        Norikv__V1__WatchResponse response = NORIKV__V1__WATCH_RESPONSE__INIT;
        response.n_events = 2;
        response.events = (Norikv__V1__Event *[]){&event, &event};
        struct nk_buf packed = {0};
        nk_pack(&response.base, &packed);
        write_response(nk_buf_bytes(&packed), false);
        struct nk_buf expected = {0};
        nk_buf_printf(&expected, "data: {\"events\":[%s,%s],\"synced\":false}\n\n",
                      (const char *)event_text.data, (const char *)event_text.data);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_buf_bytes(&expected)), "case %zu", i);
        nk_buf_clear(&out);
        nk_buf_deinit(&expected);
        nk_buf_deinit(&packed);
        nk_buf_deinit(&event_text);
        nk_buf_deinit(&value);
    }
}

Test(watch_format, tokens_become_ids_and_errors_have_their_own_type)
{
    write_response(BYTES("\020\001\032\002\373\377"), false);
    expect_text("data: {\"events\":[],\"synced\":true}\nid: -_8\n\n");
    http_watch_write_error(NK_OUT_OF_RANGE, "lost", &out);
    expect_text("event: error\ndata: {\"error\":\"lost\",\"code\":\"OUT_OF_RANGE\"}\n\n");
}
