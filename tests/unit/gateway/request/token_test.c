/* Tests the envelope of page and resume tokens. */

#include <criterion/criterion.h>

#include "services/gateway/request/token.h"

TestSuite(gateway_token, .timeout = 10);

static char reason[256];

static enum nk_err decode(enum gateway_token_kind kind, struct nk_bytes token,
                          struct nk_bytes *out_payload)
{
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    return gateway_token_decode(kind, token, out_payload, &text);
}

Test(gateway_token, is_accepted_only_unchanged_and_for_its_kind)
{
    struct nk_buf token = {0};
    struct nk_bytes payload;
    gateway_token_encode(GATEWAY_TOKEN_PAGE, nk_bytes_of_string("position"), &token);
    cr_assert_eq(decode(GATEWAY_TOKEN_PAGE, nk_buf_bytes(&token), &payload), NK_OK);
    cr_expect(nk_bytes_equal(payload, nk_bytes_of_string("position")));

    cr_expect_eq(decode(GATEWAY_TOKEN_RESUME, nk_buf_bytes(&token), &payload), NK_INVALID);
    cr_expect_str_eq(reason, "resume_token was issued by a different kind of call");
    for (size_t size = 0; size < token.size; size++) {
        cr_expect_eq(decode(GATEWAY_TOKEN_PAGE, nk_bytes_of(token.data, size), &payload),
                     NK_INVALID);
    }
    for (size_t bit = 0; bit < 8 * token.size; bit++) {
        token.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_expect_eq(decode(GATEWAY_TOKEN_PAGE, nk_buf_bytes(&token), &payload), NK_INVALID);
        cr_expect_str_eq(reason,
                         "page_token is corrupt; send the token exactly as it was received");
        token.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
    }
    nk_buf_deinit(&token);
}
