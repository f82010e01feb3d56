#include <criterion/criterion.h>

#include "common/base/endpoint.h"

TestSuite(base_endpoint, .timeout = 5);

static const struct endpoint_case {
    struct nk_endpoint endpoint;
    const char *text;
    bool loopback;
} cases[] = {
    {{{[10] = 0xff, 0xff, 10, 0, 0, 1}, 7447}, "10.0.0.1:7447", false},
    {{{[10] = 0xff, 0xff, 127, 1, 2, 3}, 1}, "127.1.2.3:1", true},
    {{{[15] = 1}, 80}, "[0:0:0:0:0:0:0:1]:80", true},
    {{{0x20, 0x01, 0x0d, 0xb8, [14] = 0xab, 0xcd}, 65535},
     "[2001:db8:0:0:0:0:0:abcd]:65535",
     false},
    {{{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
       0xff},
      65535},
     "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535",
     false},
};

Test(base_endpoint, formats_and_classifies_addresses)
{
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        char memory[NK_ENDPOINT_TEXT_BYTES];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        nk_endpoint_add(&text, &cases[i].endpoint);
        cr_expect_str_eq(memory, cases[i].text);
        cr_expect_not(text.truncated);
        cr_expect_eq(nk_endpoint_is_loopback(&cases[i].endpoint), cases[i].loopback, "case %zu", i);
        cr_expect(nk_endpoint_equal(&cases[i].endpoint, &cases[i].endpoint));
        cr_expect_not(nk_endpoint_equal(&cases[i].endpoint, &cases[(i + 1) % 5].endpoint));
    }
}
