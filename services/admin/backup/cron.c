#include "services/admin/backup/cron.h"

#include <time.h>

#include "common/base/units.h"

#define MS_PER_MINUTE   (60 * NK_MS_PER_SEC)
#define MINUTES_PER_DAY ((uint64_t)24 * 60)

/* The search horizon. February 29 falls on the same weekday at least once in 40 years. */
#define DAYS_MAX        (40 * 366)
#define EVERY           "@every "

static bool consume_char(const char **at, char expected)
{
    bool found = **at == expected;
    *at += found;
    return found;
}

static bool parse_cron_number(const char **at, uint64_t *out)
{
    size_t size = strspn(*at, "0123456789");
    *at += size;
    return size <= 6 && nk_text_parse_u64(nk_bytes_of(*at - size, size), out);
}

/* Parses a comma-separated list of "*", "5" or "1-5", each with an optional "/step". */
static bool parse_cron_field(const char **at, uint64_t min, uint64_t max, uint64_t *out_bits)
{
    *at += strspn(*at, " \t");
    do {
        uint64_t first = min;
        uint64_t last = max;
        uint64_t step = 1;
        if (!consume_char(at, '*')) {
            if (!parse_cron_number(at, &first)) {
                return false;
            }
            last = **at == '/' ? max : first;
            if (consume_char(at, '-') && !parse_cron_number(at, &last)) {
                return false;
            }
        }
        if ((consume_char(at, '/') && !parse_cron_number(at, &step)) || first < min ||
            first > last || last > max || step == 0) {
            return false;
        }
        for (uint64_t value = first; value <= last; value += step) {
            *out_bits |= (uint64_t)1 << value;
        }
    } while (consume_char(at, ','));
    return **at == ' ' || **at == '\t' || **at == '\0';
}

static bool parse_every(const char *at, struct cron *cron)
{
    static const char units[] = "smhd";
    static const uint64_t seconds[] = {1, 60, 3600, 86400};
    uint64_t count;
    if (!parse_cron_number(&at, &count) || count == 0 || strlen(at) != 1 ||
        strchr(units, *at) == NULL) {
        return false;
    }
    cron->every_ms = count * seconds[strchr(units, *at) - units] * NK_MS_PER_SEC;
    return true;
}

static bool parse_fields(const char *at, struct cron *cron)
{
    if (!parse_cron_field(&at, 0, 59, &cron->minutes) ||
        !parse_cron_field(&at, 0, 23, &cron->hours)) {
        return false;
    }
    bool any_day = at[strspn(at, " \t")] == '*';
    if (!parse_cron_field(&at, 1, 31, &cron->days) ||
        !parse_cron_field(&at, 1, 12, &cron->months)) {
        return false;
    }
    cron->either_day = !any_day && at[strspn(at, " \t")] != '*';
    if (!parse_cron_field(&at, 0, 7, &cron->weekdays)) {
        return false;
    }
    cron->weekdays |= cron->weekdays >> 7;
    return at[strspn(at, " \t")] == '\0';
}

bool cron_parse(const char *text, struct cron *out_cron, struct nk_text *reason)
{
    const char *fields = strcmp(text, "@hourly") == 0   ? "0 * * * *"
                         : strcmp(text, "@daily") == 0  ? "0 0 * * *"
                         : strcmp(text, "@weekly") == 0 ? "0 0 * * 0"
                                                        : text;
    *out_cron = (struct cron){0};
    if (strncmp(text, EVERY, sizeof EVERY - 1) == 0
            ? !parse_every(text + sizeof EVERY - 1, out_cron)
            : !parse_fields(fields, out_cron)) {
        nk_text_add(reason,
                    "invalid cron expression; expected minute, hour, day, month and weekday in "
                    "UTC, such as \"30 2 * * *\", or @hourly, @daily, @weekly, or \"@every 10m\"");
        return false;
    }
    if (cron_next_ms(out_cron, 0) == UINT64_MAX) {
        nk_text_add(reason, "the cron expression specifies a day that does not exist");
        return false;
    }
    return true;
}

static bool day_matches(const struct cron *cron, uint64_t day)
{
    time_t seconds = (time_t)(day * MINUTES_PER_DAY * 60);
    struct tm date;
    (void)gmtime_r(&seconds, &date);
    bool by_date = cron->days >> date.tm_mday & 1;
    bool by_weekday = cron->weekdays >> date.tm_wday & 1;
    return (cron->months >> (date.tm_mon + 1) & 1) &&
           (cron->either_day ? by_date || by_weekday : by_date && by_weekday);
}

uint64_t cron_next_ms(const struct cron *cron, uint64_t after_ms)
{
    if (cron->every_ms != 0) {
        return after_ms + cron->every_ms;
    }
    uint64_t minute = after_ms / MS_PER_MINUTE + 1;
    for (unsigned days = 0; days < DAYS_MAX; days++) {
        uint64_t day = minute / MINUTES_PER_DAY;
        uint64_t end = (day + 1) * MINUTES_PER_DAY;
        for (minute = day_matches(cron, day) ? minute : end; minute < end; minute++) {
            if ((cron->hours >> (minute / 60 % 24) & 1) && (cron->minutes >> (minute % 60) & 1)) {
                return minute * MS_PER_MINUTE;
            }
        }
    }
    return UINT64_MAX;
}
