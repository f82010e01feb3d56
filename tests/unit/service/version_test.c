#include "common/service/version.h"

#include <criterion/criterion.h>

TestSuite(service_version, .timeout = 10);

Test(service_version, parses_and_formats_versions)
{
    cr_expect_eq(nk_version_parse("0.3.1"), 0x000301);
    cr_expect_eq(nk_version_parse("1.0.255"), 0x0100ff);
    static const char *const malformed[] = {"",      "0.3",     "0.3.1.2", "0.3.",
                                            "a.b.c", "0.3.256", "0..1"};
    for (size_t i = 0; i < sizeof malformed / sizeof *malformed; i++) {
        cr_expect_eq(nk_version_parse(malformed[i]), NK_VERSION_UNKNOWN, "%s", malformed[i]);
    }
    char memory[16];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_version_format(&text, 0x0100ff);
    cr_expect_str_eq(memory, "1.0.255");
}
