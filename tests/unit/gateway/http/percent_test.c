#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/units.h"
#include "services/gateway/http/percent.h"

TestSuite(http_percent, .timeout = 5);

static bool decode(const char *text, uint8_t *out, size_t capacity, size_t *out_size)
{
    return http_percent_decode(nk_bytes_of_string(text), out, capacity, out_size);
}

Test(http_percent, decodes_every_byte_in_either_case)
{
    for (unsigned byte = 0; byte < 256; byte++) {
        static const char *const forms[] = {"%%%02x", "%%%02X"};
        for (size_t i = 0; i < NK_COUNT_OF(forms); i++) {
            char text[8];
            (void)snprintf(text, sizeof text, forms[i], byte);
            uint8_t out[2];
            size_t size = 0;
            cr_assert(decode(text, out, sizeof out, &size), "%s", text);
            cr_expect_eq(size, 1);
            cr_expect_eq(out[0], byte, "%s", text);
        }
    }
}

Test(http_percent, copies_unescaped_bytes)
{
    static const char text[] = "aZ09-._~+/?#[]@!$&'()*,;=:\"<>\\^`{|}\x01 \x7f\x80\xff";
    uint8_t out[sizeof text];
    size_t size = 0;
    cr_assert(decode(text, out, sizeof out, &size));
    cr_expect_eq(size, sizeof text - 1);
    cr_expect_eq(memcmp(out, text, size), 0);
}

Test(http_percent, decodes_only_once)
{
    uint8_t out[8];
    size_t size = 0;
    cr_assert(decode("%252F%2", out, sizeof out, &size) == false);
    cr_assert(decode("%252F", out, sizeof out, &size));
    cr_expect_eq(size, 3);
    cr_expect_eq(memcmp(out, "%2F", 3), 0);
}

Test(http_percent, a_percent_sign_needs_two_hexadecimal_digits)
{
    static const char *const bad[] = {"%",   "a%",  "%1",  "%g0",  "%0g", "%%20",
                                      "%-1", "% 1", "%1 ", "%0x1", "%/0", "%:0",
                                      "%@0", "%G0", "%`0", "%+1",  "ab%2"};
    uint8_t out[16];
    size_t size;
    for (size_t i = 0; i < NK_COUNT_OF(bad); i++) {
        cr_expect_not(decode(bad[i], out, sizeof out, &size), "%s", bad[i]);
    }
}

Test(http_percent, reports_the_full_size_when_truncating)
{
    uint8_t out[4] = {9, 9, 9, 9};
    size_t size = 0;
    cr_assert(decode("a%62cde", out, 2, &size));
    cr_expect_eq(size, 5);
    static const uint8_t expected[] = {'a', 'b', 9, 9};
    cr_expect_eq(memcmp(out, expected, sizeof expected), 0);
    cr_assert(decode("", out, 0, &size));
    cr_expect_eq(size, 0);
}
