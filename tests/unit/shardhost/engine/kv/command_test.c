/* Tests the encoding of commands. */

#include <criterion/criterion.h>
#include <signal.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/limits.h"

#include "store.h"

TestSuite(kv_command, .timeout = 10);

#define HEADER_BYTES 26

/* The log payload of a put of a=1 at log time 1000 and wall clock time 2000, with a session TTL of
 * 500 ms. */
/* clang-format off */
static const uint8_t golden[] = {
    4,    KV_OP_PUT, 0xe8, 3,    0, 0,   0, 0, 0, 0,
    0xd0, 7,         0,    0,    0, 0,   0, 0,
    0xf4, 1,         0,    0,    0, 0,   0, 0,
    0x0a, 1,         'a',  0x12, 1, '1',
};

/* The same command in format version 1, which is no longer supported. */
static const uint8_t golden_1[] = {
    1,    KV_OP_PUT, 0xe8, 3, 0, 0, 0, 0, 0,   0,
    0xf4, 1,         0,    0, 0, 0, 0, 0, 100, 0, 0, 0, 0x0a, 1, 'a', 0x12, 1, '1',
};
/* clang-format on */

Test(kv_command, encoding_matches_format)
{
    static const struct kv_stamp stamp = {.time = {1000, 2000}, .session_ttl_ms = 500};
    static const uint8_t request[] = {0x0a, 1, 'a', 0x12, 1, '1'};
    struct nk_buf out = {0};
    kv_command_encode(KV_OP_PUT, &stamp, nk_bytes_of(request, sizeof request), &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_bytes_of(golden, sizeof golden)));
    nk_buf_deinit(&out);
}

Test(kv_command, version_3_has_the_same_layout)
{
    uint8_t payload[sizeof golden];
    memcpy(payload, golden, sizeof payload);
    payload[0] = 3;
    struct store store;
    store_start(&store);
    cr_expect_eq(store_try(&store, nk_bytes_of(payload, sizeof payload)), NK_OK);
    cr_expect_str_eq(store_get(&store, "a"), "1");
    store_stop(&store);
}

Test(kv_command, encoding_appends)
{
    static const struct kv_stamp stamp = {.time = {1, 2}, .session_ttl_ms = 3};
    struct nk_buf out = {0};
    nk_buf_append_u8(&out, 'x');
    kv_command_encode(KV_OP_CLOCK, &stamp, nk_bytes_of(NULL, 0), &out);
    cr_expect_eq(out.size, 1 + HEADER_BYTES);
    cr_expect_eq(out.data[0], 'x');
    nk_buf_deinit(&out);
}

Test(kv_command, rejects_version_1)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(store_try(&store, nk_bytes_of(golden_1, sizeof golden_1)), NK_CORRUPT);
    cr_expect_str_eq(store_get(&store, "a"), "");
    store_stop(&store);
}

/* Applies a copy of the golden command with one byte changed, truncated to `size` bytes. */
static enum nk_err try_changed(size_t position, uint8_t byte, size_t size)
{
    uint8_t copy[sizeof golden];
    memcpy(copy, golden, sizeof copy);
    copy[position] = byte;
    struct store store;
    store_start(&store);
    enum nk_err err = store_try(&store, nk_bytes_of(copy, size));
    store_stop(&store);
    return err;
}

Test(kv_command, rejects_malformed_commands)
{
    cr_expect_eq(try_changed(0, 0, sizeof golden), NK_CORRUPT, "version 0");
    cr_expect_eq(try_changed(1, 0, sizeof golden), NK_CORRUPT, "op 0");
    cr_expect_eq(try_changed(1, 4, sizeof golden), NK_CORRUPT, "op 4");
    cr_expect_eq(try_changed(1, 255, sizeof golden), NK_CORRUPT, "op 255");
    cr_expect_eq(try_changed(1, KV_OP_CLOCK, sizeof golden), NK_CORRUPT, "a clock with a request");
    cr_expect_eq(try_changed(HEADER_BYTES, 0x0b, sizeof golden), NK_CORRUPT, "wire type");
    cr_expect_eq(try_changed(HEADER_BYTES + 4, 200, sizeof golden), NK_CORRUPT, "length");
    for (size_t size = 1; size < HEADER_BYTES; size++) {
        cr_expect_eq(try_changed(0, 3, size), NK_CORRUPT, "truncated at %zu", size);
    }
    cr_expect_eq(try_changed(0, 3, sizeof golden - 1), NK_CORRUPT, "truncated request");
}

Test(kv_command, rejects_newer_version)
{
    cr_expect_eq(try_changed(0, 5, sizeof golden), NK_FORMAT_TOO_NEW);
    cr_expect_eq(try_changed(0, 255, 1), NK_FORMAT_TOO_NEW);
}

Test(kv_command, request_check_rejects_malformed_requests)
{
    struct store store;
    store_start(&store);
    static const uint8_t cut[] = {0x0a, 5, 'a'};
    struct nk_bytes bad = nk_bytes_of(cut, sizeof cut);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_PUT, bad), NK_INVALID);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_DELETE, bad), NK_INVALID);
    struct nk_bytes empty_key = nk_bytes_of_string("\x12\x01v");
    cr_expect_eq(kv_request_check(store.kv, KV_OP_PUT, empty_key), NK_INVALID);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_DELETE, nk_bytes_of(NULL, 0)), NK_INVALID);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_CLOCK, bad), NK_INVALID);
    cr_expect_eq(kv_request_check(store.kv, (enum kv_op)9, bad), NK_INVALID);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_CLOCK, nk_bytes_of(NULL, 0)), NK_OK);
    cr_expect_eq(kv_request_check(store.kv, KV_OP_PUT,
                                  nk_bytes_of(golden + HEADER_BYTES, sizeof golden - HEADER_BYTES)),
                 NK_OK);
    store_stop(&store);
}

Test(kv_command, unknown_fields_use_bounded_memory)
{
    struct store store;
    store_start(&store);
    size_t size = NK_REQUEST_BYTES_MAX;
    uint8_t *request = nk_alloc(size);

    /* Repeat an unknown varint field (number 15) a million times. */
    for (size_t i = 0; i < size; i += 2) {
        request[i] = 0x78;
        request[i + 1] = 1;
    }
    cr_expect_eq(kv_request_check(store.kv, KV_OP_PUT, nk_bytes_of(request, size)), NK_INVALID);
    nk_free(request);
    cr_expect_eq(store_put(&store, "a", "1").err, NK_OK,
                 "the arena must be usable for the next request");
    store_stop(&store);
}

Test(kv_command, aborts_on_clock_command_with_request, .signal = SIGABRT)
{
    static const struct kv_stamp stamp = {.time = {1, 2}, .session_ttl_ms = 3};
    struct nk_buf out = {0};
    kv_command_encode(KV_OP_CLOCK, &stamp, nk_bytes_of_string("x"), &out);
}
