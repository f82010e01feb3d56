/* Tests the decoding of watch requests, resume tokens and poll responses. */

#include <criterion/criterion.h>

#include "services/gateway/request/token.h"
#include "services/gateway/watch/messages.h"

TestSuite(gateway_watch_messages, .timeout = 20);

#define BYTES(literal) {(const uint8_t *)(literal), sizeof(literal) - 1}

static char memory[256];
static struct nk_text text;

static struct nk_text *empty_text(void)
{
    nk_text_init(&text, memory, sizeof memory);
    return &text;
}

Test(gateway_watch_messages, validates_requests)
{
    static const struct {
        struct nk_bytes message;
        enum nk_err err;
        const char *reason;
    } cases[] = {
        {BYTES("\x0a\x01k"), NK_OK, ""},
        {BYTES("\x12\x00"), NK_OK, ""},
        {BYTES("\x0a\x00\x12\x00\x78\x01"), NK_OK, ""},
        {BYTES(""), NK_INVALID, "requires a key or a range"},
        {BYTES("\x0a\x00"), NK_INVALID, "key is empty"},
        {BYTES("\x0a\x05kkkkk"), NK_TOO_LARGE, "the limit is 4"},
        {BYTES("\x0a\x05k"), NK_INVALID, "malformed"},
        {BYTES("\x08\x01"), NK_INVALID, "malformed"},
        {BYTES("\x12\x06\x12\x01z\x1a\x01k"), NK_INVALID, "can contain no keys"},
        {BYTES("\x0a\x01k\x22\x01t"), NK_INVALID, "resume_token is corrupt"},
        {BYTES("\x0a\x01k\x18\x01\x22\x01t"), NK_INVALID, "cannot be combined"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_key_bound storage;
        struct watch_request request;
        cr_expect_eq(watch_request_decode(cases[i].message, 4, &storage, &request, empty_text()),
                     cases[i].err, "case %zu", i);
        cr_expect_not_null(strstr(memory, cases[i].reason), "case %zu: %s", i, memory);
    }
}

Test(gateway_watch_messages, a_token_for_1024_shards_fits_into_an_http_header)
{
    uint64_t cursors[1024];
    for (size_t i = 0; i < NK_COUNT_OF(cursors); i++) {
        cursors[i] = ((uint64_t)1 << 35) - 1 - i;
    }
    struct resume_token token = {.cluster_id = {9}, .recovery = UINT64_MAX, .shards = {0, 1024}};
    struct nk_buf encoded = {0};
    resume_token_encode(&token, cursors, &encoded);
    cr_expect_eq(encoded.size, 5155);

    struct resume_token decoded;
    struct nk_reader reader;
    cr_assert_eq(resume_token_decode(nk_buf_bytes(&encoded), &decoded, &reader, empty_text()),
                 NK_OK);
    cr_expect_arr_eq(&decoded, &token, sizeof token);
    for (size_t i = 0; i < NK_COUNT_OF(cursors); i++) {
        cr_assert_eq(nk_read_varint(&reader), cursors[i]);
    }
    nk_buf_deinit(&encoded);
}

Test(gateway_watch_messages, rejects_a_malformed_token_with_a_valid_checksum)
{
    static const struct nk_bytes payloads[] = {
        BYTES("short"),
        BYTES("0123456789abcdef\x00\x00\x00"),
        BYTES("0123456789abcdef\x00\x00\x02\x01"),
        BYTES("0123456789abcdef\x00\x00\x01\x01\x01"),
        BYTES("0123456789abcdef\x00\x80\x80\x04\x01\x01"),
    };
    for (size_t i = 0; i < NK_COUNT_OF(payloads); i++) {
        struct nk_buf encoded = {0};
        gateway_token_encode(GATEWAY_TOKEN_RESUME, payloads[i], &encoded);
        struct resume_token token;
        struct nk_reader reader;
        cr_expect_eq(resume_token_decode(nk_buf_bytes(&encoded), &token, &reader, empty_text()),
                     NK_INVALID, "case %zu", i);
        nk_buf_deinit(&encoded);
    }
}

Test(gateway_watch_messages, validates_poll_responses)
{
    static const struct {
        struct nk_bytes message;
        bool valid;
    } cases[] = {
        {BYTES(""), true},
        {BYTES("\x0a\x0b\x10\x01\x1a\x07\x0a\x05\x12\x03\x0a\x01k\x10\x03\x18\x01"), true},

        /* An event without a key, a shard without a cursor, and shards that do not exist. */
        {BYTES("\x0a\x08\x10\x01\x1a\x04\x0a\x02\x12\x00"), false},
        {BYTES("\x10\x03"), false},
        {BYTES("\x0a\x02\x08\x04"), false},
        {BYTES("\x10\x04\x18\x01"), false},
        {BYTES("\x22\x02\x08\x04"), false},
    };
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, 0);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(watch_poll_response_decode(cases[i].message, 4, &arena) != NULL,
                     cases[i].valid, "case %zu", i);
    }
    nk_arena_deinit(&arena);
}
