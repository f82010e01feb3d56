#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/secret/secret.h"

#define BOM   "\xEF\xBB\xBF"
#define HALF  "000102030405060708090a0b0c0d0e0f"
#define FIRST HALF "101112131415161718191A1B1C1D1E1F"
#define OTHER HALF HALF
#define FOUR  FIRST "\n" FIRST "\n" FIRST "\n" FIRST "\n"

TestSuite(secret, .timeout = 10);

static struct nk_secret parse(const char *text)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_secret secret = {.count = 0};
    cr_expect_eq(nk_secret_parse(nk_bytes_of_string(text), &secret, &reason) == NK_OK,
                 secret.count > 0);
    return secret;
}

Test(secret, parses_one_to_sixteen_hex_lines)
{
    static const struct {
        const char *text;
        size_t count;
    } cases[] = {
        {FIRST, 1},
        {FIRST "\n", 1},
        {FIRST "\n" OTHER, 2},
        {"", 0},
        {"\n", 0},
        {HALF, 0},
        {FIRST "0", 0},
        {FIRST " " OTHER, 0},
        {HALF "\n" HALF, 0},
        {HALF "g01112131415161718191a1b1c1d1e1f", 0},
        {HALF "101112131415161718191a1b1c1d1e\n\n", 0},
        {FOUR FOUR FOUR FOUR, 16},
        {FOUR FOUR FOUR FOUR FIRST, 0},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(parse(cases[i].text).count, cases[i].count, "case %zu", i);
    }
}

Test(secret, white_space_and_byte_order_marks_do_not_change_the_keys)
{
    static const char *const texts[] = {
        BOM FIRST "\r\n" OTHER "\r\n",
        "\n " FIRST " \t\n\n" OTHER "\n \n",
        BOM FIRST "\n" BOM OTHER,
    };
    struct nk_secret expected = {.count = 2};
    for (uint8_t i = 0; i < NK_SECRET_BYTES; i++) {
        expected.lines[0][i] = i;
        expected.lines[1][i] = i % 16;
    }
    for (size_t i = 0; i < NK_COUNT_OF(texts); i++) {
        struct nk_secret secret = parse(texts[i]);
        cr_expect_arr_eq(&secret, &expected, sizeof secret, "case %zu", i);
    }
}

/* The expected key was computed with an independent HKDF implementation. It must not change,
 * because nodes of different releases have to derive the same key. */
Test(secret, derives_keys_with_hkdf)
{
    struct nk_secret secret = parse(FIRST);
    cr_expect_arr_eq(
        nk_secret_key_pair(&secret, 0).secret_key,
        parse("de56a5cab4e44558c43951fbc84b2fc33a5713f511232626a605cc77d10abd24").lines[0],
        NK_SECRET_BYTES);
}

Test(secret, proof_is_valid_for_any_key_and_five_minutes)
{
    const uint64_t now_ms = UINT64_C(1798252200000);
    struct nk_secret first = parse(FIRST);
    struct nk_secret other = parse(OTHER);
    struct nk_secret both = parse(OTHER "\n" FIRST);
    char proof[NK_TOKEN_SIZE];
    nk_proof_make(&first, now_ms, proof);
    cr_expect_eq(nk_proof_check(&both, now_ms + NK_PROOF_MS, proof), NK_OK);
    cr_expect_eq(nk_proof_check(&both, now_ms + NK_PROOF_MS + 1, proof), NK_EXPIRED);
    cr_expect_eq(nk_proof_check(&both, now_ms - NK_PROOF_MS - 1, proof), NK_EXPIRED);
    cr_expect_eq(nk_proof_check(&other, now_ms, proof), NK_UNAUTHENTICATED);
    for (size_t i = 0; proof[i] != '\0'; i++) {
        proof[i] ^= 1;
        cr_expect_neq(nk_proof_check(&first, now_ms, proof), NK_OK, "byte %zu", i);
        proof[i] ^= 1;
    }
}

Test(secret, invalid_header_yields_unmatchable_token)
{
    static const char *const cases[][2] = {
        {"Bearer " HALF, HALF},
        {"bearer   " HALF, HALF},
        {"Bearer " BOM HALF "\r", HALF},
        {"Basic eDowMDAxMDIwMzA0MDUwNjA3MDgwOTBhMGIwYzBkMGUwZg==", HALF},
        {"Basic MDAwMTAyMDMwNDA1MDYwNzA4MDkwYTBiMGMwZDBlMGY=", "?"},
        {"", "?"},
        {"Bearer ", "?"},
        {"Bearer short", "?"},
        {HALF, "?"},
        {"Basic " HALF "!", "?"},
        {"Bearer " HALF " " HALF, "?"},
        {"Bearer " FIRST FIRST "0", "?"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char token[NK_TOKEN_SIZE];
        nk_token_of_header(nk_bytes_of_string(cases[i][0]), token);
        cr_expect_str_eq(token, cases[i][1], "case %zu", i);
    }
}

/* A fake file reader that returns the path as the file's contents. */
static enum nk_err read_path_as_contents(const char *path, size_t, struct nk_buf *out,
                                         struct nk_text *)
{
    nk_buf_append_string(out, path);
    return NK_OK;
}

Test(secret, loads_files_and_names_the_path_in_errors)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_secret secret;
    char token[NK_TOKEN_SIZE];
    cr_assert_eq(nk_secret_load(read_path_as_contents, FIRST "\n", &secret, &reason), NK_OK);
    cr_expect_eq(secret.count, 1);
    cr_assert_eq(nk_token_load(read_path_as_contents, BOM HALF " \r\n\n", token, &reason), NK_OK);
    cr_expect_str_eq(token, HALF);
    cr_expect_str_eq(memory, "");
    cr_expect_eq(nk_token_load(read_path_as_contents, "short", token, &reason), NK_INVALID);
    cr_expect_eq(strstr(memory, "short: a token must be"), memory);
}
