#include "common/base/user_text.h"

#include <criterion/criterion.h>

#include "common/base/units.h"

#define BOM            "\xEF\xBB\xBF"
#define NO_BREAK_SPACE "\xC2\xA0"
#define BYTES(literal) nk_bytes_of(literal, sizeof literal - 1)

Test(user_text, only_a_leading_byte_order_mark_is_skipped)
{
    cr_expect(nk_bytes_equal(nk_user_text_skip_bom(BYTES(BOM " x" BOM)), BYTES(" x" BOM)));
    cr_expect(nk_bytes_equal(nk_user_text_skip_bom(BYTES("\xEF\xBB")), BYTES("\xEF\xBB")));
    cr_expect_eq(nk_user_text_skip_bom(nk_bytes_of(NULL, 0)).size, 0);
}

Test(user_text, trimming_keeps_the_interior_and_whole_characters)
{
    static const char *const cases[][2] = {
        {"", ""},
        {BOM " \t\r\n", ""},
        {BOM "x y\r\n\r\n", "x y"},
        {"\n x" BOM "\ny" NO_BREAK_SPACE " \n", "x" BOM "\ny"},
        /* The last byte of this letter is also the last byte of a no-break space. */
        {"voil\xC3\xA0", "voil\xC3\xA0"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_bytes trimmed = nk_user_text_trim(nk_bytes_of_string(cases[i][0]));
        cr_expect(nk_bytes_equal(trimmed, nk_bytes_of_string(cases[i][1])), "case %zu", i);
    }
}

Test(user_text, every_line_ending_ends_one_line)
{
    static const char *const cases[][2] = {
        {"", ""},           {"x", "x|"},
        {"x\ny\n", "x|y|"}, {"x\r\n\r\ny\r\n", "x||y|"},
        {"x\ry\r", "x|y|"}, {BOM "x \n" BOM "\ty\n \n", "x|y||"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char memory[32];
        struct nk_text lines;
        nk_text_init(&lines, memory, sizeof memory);
        struct nk_bytes rest = nk_bytes_of_string(cases[i][0]);
        for (struct nk_bytes line; nk_user_text_next_line(&rest, &line);) {
            nk_text_add_bytes(&lines, line);
            nk_text_add(&lines, "|");
        }
        cr_expect_str_eq(memory, cases[i][1], "case %zu: %s", i, memory);
    }
}

Test(user_text, normalizing_keeps_the_white_space_around_text)
{
    struct nk_buf text = {0};
    nk_user_text_normalize(&text);
    cr_expect_eq(text.size, 0);
    nk_buf_append_string(&text, BOM "x \r\n\t\r\n" BOM "y\r  z\t");
    nk_user_text_normalize(&text);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text), BYTES("x \n\ny\n  z\t")));

    const struct nk_bytes utf16 = BYTES("\xFF\xFEx\0\r\0\n\0");
    nk_buf_clear(&text);
    nk_buf_append(&text, utf16);
    nk_user_text_normalize(&text);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text), utf16));
    nk_buf_deinit(&text);
}

Test(user_text, other_encodings_are_rejected_with_advice)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_expect(nk_user_text_check(nk_bytes_of(NULL, 0), &reason));
    cr_expect(nk_user_text_check(BYTES(BOM "caf\xC3\xA9\r\n"), &reason));
    cr_expect_eq(reason.size, 0);

    const struct nk_bytes texts[] = {BYTES("\xFF\xFEx\0"), BYTES("\xFE\xFF\0x"), BYTES("x\0y\0"),
                                     BYTES("caf\xE9")};
    for (size_t i = 0; i < NK_COUNT_OF(texts); i++) {
        nk_text_init(&reason, memory, sizeof memory);
        cr_expect_not(nk_user_text_check(texts[i], &reason), "case %zu", i);
        cr_expect_not_null(strstr(memory, "save it as UTF-8, not as UTF-16"), "case %zu", i);
    }
}
