#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/http/etag.h"

TestSuite(http_etag, .timeout = 5);

struct etag_case {
    struct http_version version;
    const char *text;
};

Test(http_etag, round_trips_versions)
{
    static const struct etag_case cases[] = {
        {{0, 0}, "\"0.0\""},
        {{3, 14}, "\"3.14\""},
        {{UINT64_MAX, UINT64_MAX}, "\"18446744073709551615.18446744073709551615\""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char text[HTTP_ETAG_BYTES];
        http_etag_write(&cases[i].version, text);
        cr_expect_str_eq(text, cases[i].text);
        struct http_version read = {7, 7};
        cr_assert(http_etag_read(nk_bytes_of_string(text), &read), "case %zu", i);
        cr_expect_eq(read.term, cases[i].version.term);
        cr_expect_eq(read.index, cases[i].version.index);
    }
}

Test(http_etag, rejects_malformed_tags)
{
    static const char *const bad[] = {
        "",
        "\"",
        "\"\"",
        "*",
        "1.2",
        "\"1.2",
        "1.2\"",
        "'1.2'",
        "\"1\"",
        "\"1.\"",
        "\".2\"",
        "\".\"",
        "\"1.2.3\"",
        "\"1..2\"",
        "\"01.2\"",
        "\"1.02\"",
        "\"00.0\"",
        "\"+1.2\"",
        "\"-1.2\"",
        "\"1.2 \"",
        "\" 1.2\"",
        "\"1.2\" ",
        " \"1.2\"",
        "W/\"1.2\"",
        "\"1.2\", \"3.4\"",
        "\"1,2\"",
        "\"a.b\"",
        "\"0x1.2\"",
        "\"1e3.2\"",
        "\"18446744073709551616.1\"",
        "\"1.18446744073709551616\"",
    };
    struct http_version version = {7, 7};
    for (size_t i = 0; i < NK_COUNT_OF(bad); i++) {
        cr_expect_not(http_etag_read(nk_bytes_of_string(bad[i]), &version), "%s", bad[i]);
    }
    cr_expect_not(http_etag_read(nk_bytes_of("\"1.2\0\"", 6), &version));
    cr_expect_not(http_etag_read(nk_bytes_of(NULL, 0), &version));
    cr_expect_eq(version.term, 7, "the output must be unchanged");
}

Test(http_etag, matches_lists_with_weak_comparison)
{
    static const struct {
        const char *list;
        bool matches;
    } cases[] = {
        {"*", true},
        {"\"3.14\"", true},
        {"W/\"3.14\"", true},
        {"\"1.2\", W/\"3.14\" ", true},
        {",\t\"a,b\" ,, \"\",\"3.14\"", true},
        {"", false},
        {"\"3.1\", \"3.140\", \"03.14\"", false},
        {"3.14", false},
        {"\"3.14", false},
        {"\"3.14\"x", false},
        {"w/\"3.14\"", false},
        {"W/", false},
        {"\"a,\"3.14\"", false},
        {"*x", false},
        {"\"*\"", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(http_etag_list_matches(nk_bytes_of_string(cases[i].list),
                                            &(struct http_version){3, 14}),
                     cases[i].matches, "%s", cases[i].list);
    }
}
