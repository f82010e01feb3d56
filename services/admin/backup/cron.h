#pragma once

/* Parses cron expressions. The syntax is that of crontab(5) without names for months and weekdays,
 * plus intervals such as "@every 10m". All times are in UTC. */

#include "common/base/text.h"

struct cron {
    /* The interval, or 0 if the bitmaps below apply. Bit i of a bitmap stands for the value i. */
    uint64_t every_ms;
    uint64_t minutes;
    uint64_t hours;
    uint64_t days;
    uint64_t months;

    /* Bit 0 is Sunday. */
    uint64_t weekdays;

    /* Set if both the day of the month and the weekday are restricted. A day then matches if either
     * field matches. */
    bool either_day;
};

/* Parses `text`. Returns false and appends to `reason` if it is invalid or can never match. */
bool cron_parse(const char *text, struct cron *out_cron, struct nk_text *reason);

/* Returns the first matching time after `after_ms`, in milliseconds since the Unix epoch, or
 * UINT64_MAX if there is no such time. */
uint64_t cron_next_ms(const struct cron *cron, uint64_t after_ms);
