#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/http/origin.h"

Test(http_origin, detects_requests_from_other_origins)
{
    static const struct {
        const char *fetch_site;
        const char *origin;
        bool is_cross_origin;
    } cases[] = {
        {"", "", false},
        {"", "http://db:8080", false},
        {"", "https://db:8080", false},
        {"same-origin", "https://proxy.example", false},
        {"none", "", false},
        {"", "null", true},
        {"", "http://db", true},
        {"", "http://db:80800", true},
        {"", "http://evil.db:8080", true},
        {"same-site", "http://db:8080", true},
        {"cross-site", "", true},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(http_is_cross_origin(nk_bytes_of_string(cases[i].fetch_site),
                                          nk_bytes_of_string(cases[i].origin),
                                          nk_bytes_of_string("db:8080")),
                     cases[i].is_cross_origin, "case %zu", i);
    }
}
