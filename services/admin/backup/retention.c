#include "services/admin/backup/retention.h"

#include <string.h>

#define MS_PER_DAY ((uint64_t)24 * 3600 * 1000)

struct rule {
    uint32_t left;
    uint64_t period; /* of the last backup that it kept */
};

static bool keeps(struct rule *rule, uint64_t period)
{
    if (rule->left == 0 || period == rule->period) {
        return false;
    }
    rule->left--;
    rule->period = period;
    return true;
}

/* A damaged backup takes the place of no good one.  It stays as long as a good one would. */
void retention_choose(const Norikv__V1__Schedule *schedule, Norikv__V1__Backup *const *backups,
                      size_t count, bool *out_expired)
{
    struct rule last = {schedule->keep_last, UINT64_MAX};
    struct rule daily = {schedule->keep_daily, UINT64_MAX};
    struct rule weekly = {schedule->keep_weekly, UINT64_MAX};
    bool deletes = (last.left | daily.left | weekly.left) != 0;
    for (size_t i = count; i-- > 0;) {
        const Norikv__V1__Backup *backup = backups[i];
        out_expired[i] = false;
        if (!deletes || strcmp(backup->schedule, schedule->name) != 0) {
            continue;
        }
        struct rule rules[] = {last, daily, weekly};
        uint64_t day = backup->began_ms / MS_PER_DAY;
        bool kept = keeps(&rules[0], i);
        kept |= keeps(&rules[1], day);
        kept |= keeps(&rules[2], (day + 3) / 7); /* 1970 began on a Thursday */
        out_expired[i] = !kept;
        if (backup->state == NORIKV__V1__BACKUP__STATE__GOOD) {
            last = rules[0];
            daily = rules[1];
            weekly = rules[2];
        }
    }
}
