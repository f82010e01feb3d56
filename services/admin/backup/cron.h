#pragma once

/* When a schedule is due: crontab(5) in UTC, with numbers only, and "@every 10m". */

#include "common/base/text.h"

struct cron {
    uint64_t every_ms; /* 0: the fields say it; bit i: the value i */
    uint64_t minutes;
    uint64_t hours;
    uint64_t days;
    uint64_t months;
    uint64_t weekdays; /* 0: Sunday */
    bool either_day;   /* both kinds of days are restricted: one of them has to match */
};

/* False: `reason` says what is wrong. */
bool cron_parse(const char *text, struct cron *out_cron, struct nk_text *reason);

/* The first time after `after_ms`, in ms since 1970; UINT64_MAX: never. */
uint64_t cron_next_ms(const struct cron *cron, uint64_t after_ms);
