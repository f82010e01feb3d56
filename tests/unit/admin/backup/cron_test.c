#include <criterion/criterion.h>
#include <time.h>

#include "common/base/units.h"
#include "services/admin/backup/cron.h"

TestSuite(admin_cron, .timeout = 10);

static bool parses(const char *text, struct cron *out_cron)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool parsed = cron_parse(text, out_cron, &reason);
    cr_expect_eq(parsed, reason.size == 0);
    return parsed;
}

Test(admin_cron, computes_the_next_run_time)
{
    static const char *const cases[][2] = {
        {"* * * * *", "2026-12-26 02:31:00"},
        {"30 2 * * *", "2026-12-27 02:30:00"},
        {"*/20 * * * *", "2026-12-26 02:40:00"},
        {"5/20 * * * *", "2026-12-26 02:45:00"},
        {"0,15 1-2,9-17/4 * * *", "2026-12-26 09:00:00"},
        {"0 0 * * 7", "2026-12-27 00:00:00"},
        {"0 0 * * 1-5", "2026-12-28 00:00:00"},
        /* If both day fields are restricted, either may match. */
        {"0 0 1 * 3", "2026-12-30 00:00:00"},
        /* If a day field starts with "*", both must match. */
        {"0 0 */2 * 1", "2027-01-11 00:00:00"},
        {"  0\t0 29 2 * ", "2028-02-29 00:00:00"},
        {"@hourly", "2026-12-26 03:00:00"},
        {"@daily", "2026-12-27 00:00:00"},
        {"@weekly", "2026-12-27 00:00:00"},
        {"@every 90s", "2026-12-26 02:31:30"},
        {"@every 2d", "2026-12-28 02:30:00"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct cron cron;
        cr_assert(parses(cases[i][0], &cron), "%s", cases[i][0]);
        time_t next = (time_t)(cron_next_ms(&cron, UINT64_C(1798252200000)) / 1000);
        char text[32];
        (void)strftime(text, sizeof text, "%F %T", gmtime(&next));
        cr_expect_str_eq(text, cases[i][1], "%s: %s", cases[i][0], text);
    }
}

Test(admin_cron, rejects_invalid_expressions)
{
    static const char *const cases[] = {
        "",           "* * * *",   "* * * * * *", "60 * * * *",  "* 24 * * *", "* * 0 * *",
        "* * * 13 *", "* * * * 8", "5-1 * * * *", "*/0 * * * *", "1, * * * *", "* * * * mon",
        "0 0 30 2 *", "@every 0s", "@every 5",    "@every 5ms",  "@yearly",    "1x * * * *",
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct cron cron;
        cr_expect_not(parses(cases[i], &cron), "%s", cases[i]);
    }
}
