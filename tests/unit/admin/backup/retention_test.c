#include <criterion/criterion.h>
#include <string.h>

#include "common/base/units.h"
#include "services/admin/backup/retention.h"

TestSuite(admin_retention, .timeout = 10);

#define HOUR_MS   UINT64_C(3600000)

/* Midnight UTC on Monday, December 21, 2026. */
#define MONDAY_MS UINT64_C(1797811200000)

/* Each case lists two backups per day, starting on a Monday. A backup is good (g), corrupt (c),
 * from another schedule (o) or deleted (x). */
Test(admin_retention, combines_rules_and_counts_only_good_backups_of_the_schedule)
{
    static const struct {
        uint32_t last, daily, weekly;
        const char *before, *after;
    } cases[] = {
        {0, 0, 0, "gggg", "gggg"},
        {2, 0, 0, "gggg", "xxgg"},
        {2, 0, 0, "cggcg", "xxgcg"},
        {1, 0, 0, "gccc", "gccc"},
        {1, 0, 0, "ogog", "oxog"},
        {0, 2, 0, "gggggg", "xxxgxg"},
        {0, 2, 0, "gggcgg", "xxgcxg"},
        {3, 3, 0, "gggggggg", "xxxgxggg"},
        {0, 0, 2, "gggggggggggggggg", "xxxxxxxxxxxxxgxg"},
    };
    for (size_t c = 0; c < NK_COUNT_OF(cases); c++) {
        Norikv__V1__Schedule schedule = NORIKV__V1__SCHEDULE__INIT;
        schedule.name = (char *)"ours";
        schedule.keep_last = cases[c].last;
        schedule.keep_daily = cases[c].daily;
        schedule.keep_weekly = cases[c].weekly;
        Norikv__V1__Backup backups[16];
        Norikv__V1__Backup *list[16];
        size_t count = strlen(cases[c].before);
        for (size_t i = 0; i < count; i++) {
            backups[i] = (Norikv__V1__Backup)NORIKV__V1__BACKUP__INIT;
            backups[i].schedule = (char *)(cases[c].before[i] == 'o' ? "" : "ours");
            backups[i].state = cases[c].before[i] == 'c' ? NORIKV__V1__BACKUP__STATE__CORRUPT
                                                         : NORIKV__V1__BACKUP__STATE__GOOD;
            backups[i].began_ms = MONDAY_MS + i * 12 * HOUR_MS;
            list[i] = &backups[i];
        }
        bool expired[16];
        char after[17] = "";
        retention_select_expired(&schedule, list, count, expired);
        for (size_t i = 0; i < count; i++) {
            after[i] = expired[i] ? 'x' : cases[c].before[i];
        }
        cr_expect_str_eq(after, cases[c].after, "case %zu: %s", c, after);
    }
}
