#include <criterion/criterion.h>
#include <string.h>

#include "common/base/units.h"
#include "services/admin/backup/retention.h"

TestSuite(admin_retention, .timeout = 10);

#define HOUR_MS     UINT64_C(3600000)

/* Midnight UTC on Monday, December 21, 2026. */
#define MONDAY_MS   UINT64_C(1797811200000)

#define BACKUPS_MAX 16

/* Creates two backups per day, starting on a Monday. A backup is good (g), corrupt (c), from
 * another schedule (o), locked (l), unauthenticated (u), or lacks shard 0 or 1 (0, 1). */
static size_t make_backups(const char *kinds, Norikv__V1__Backup *backups,
                           Norikv__V1__Backup **out_list)
{
    static uint32_t shard_ids[] = {0, 1};
    for (size_t i = 0; kinds[i] != '\0'; i++) {
        backups[i] = (Norikv__V1__Backup)NORIKV__V1__BACKUP__INIT;
        backups[i].whole = true;
        backups[i].schedule = (char *)(kinds[i] == 'o' ? "" : "ours");
        backups[i].state =
            kinds[i] == 'c' ? NORIKV__V1__BACKUP__STATE__CORRUPT : NORIKV__V1__BACKUP__STATE__GOOD;
        if (kinds[i] == '0' || kinds[i] == '1') {
            backups[i].state = NORIKV__V1__BACKUP__STATE__INCOMPLETE;
            backups[i].missing_shards = &shard_ids[kinds[i] - '0'];
            backups[i].n_missing_shards = 1;
        }
        backups[i].began_ms = MONDAY_MS + i * 12 * HOUR_MS;
        if (kinds[i] == 'u') {
            backups[i].state = NORIKV__V1__BACKUP__STATE__UNAUTHENTICATED;
        } else if (kinds[i] == 'l') {
            backups[i] = (Norikv__V1__Backup)NORIKV__V1__BACKUP__INIT;
            backups[i].state = NORIKV__V1__BACKUP__STATE__LOCKED;
        }
        out_list[i] = &backups[i];
    }
    return strlen(kinds);
}

/* Deleted backups are shown as x. */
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
        {0, 1, 0, "g0", "g0"},
        {2, 0, 0, "ggg0000", "xggxx00"},
        {1, 0, 0, "g1100", "gx1x0"},
        {1, 0, 0, "g10g", "xxxg"},
        {1, 0, 0, "lglg", "lxlg"},
        {1, 0, 0, "gl", "gl"},
        {1, 0, 0, "ugu", "xgu"},
    };
    for (size_t c = 0; c < NK_COUNT_OF(cases); c++) {
        Norikv__V1__Schedule schedule = NORIKV__V1__SCHEDULE__INIT;
        schedule.name = (char *)"ours";
        schedule.keep_last = cases[c].last;
        schedule.keep_daily = cases[c].daily;
        schedule.keep_weekly = cases[c].weekly;
        Norikv__V1__Backup backups[BACKUPS_MAX];
        Norikv__V1__Backup *list[BACKUPS_MAX];
        size_t count = make_backups(cases[c].before, backups, list);
        bool expired[BACKUPS_MAX];
        char after[BACKUPS_MAX + 1] = "";
        retention_select_expired(&schedule, list, count, expired);
        for (size_t i = 0; i < count; i++) {
            after[i] = expired[i] ? 'x' : cases[c].before[i];
        }
        cr_expect_str_eq(after, cases[c].after, "case %zu: %s", c, after);
    }
}

/* Each digit of `recoveries` is the recovery counter of a backup. R marks a retained backup. */
Test(admin_retention, retains_the_last_backups_from_before_each_new_recovery)
{
    static const struct {
        uint64_t through;
        const char *kinds, *recoveries, *after;
    } cases[] = {
        {0, "ggg", "000", "ggg"},       {0, "gggg", "0011", "gRgg"}, {0, "gcg", "002", "RRg"},
        {0, "gg00g", "00112", "gR0Rg"}, {1, "ggg", "012", "gRg"},    {0, "cc0g", "0011", "RR0g"},
        {0, "cgg", "001", "cRg"},       {0, "lglg", "0001", "lRRg"},
    };
    for (size_t c = 0; c < NK_COUNT_OF(cases); c++) {
        Norikv__V1__Backup backups[BACKUPS_MAX];
        Norikv__V1__Backup *list[BACKUPS_MAX];
        size_t count = make_backups(cases[c].kinds, backups, list);
        for (size_t i = 0; i < count; i++) {
            backups[i].recovery = (uint64_t)(cases[c].recoveries[i] - '0');
        }
        bool retained[BACKUPS_MAX];
        char after[BACKUPS_MAX + 1] = "";
        cr_expect_eq(retention_select_before_recoveries(list, count, cases[c].through, retained),
                     backups[count - 1].recovery);
        for (size_t i = 0; i < count; i++) {
            after[i] = retained[i] ? 'R' : cases[c].kinds[i];
        }
        cr_expect_str_eq(after, cases[c].after, "case %zu: %s", c, after);
    }
}
