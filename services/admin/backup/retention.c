#include "services/admin/backup/retention.h"

#include <string.h>

#define MS_PER_DAY ((uint64_t)24 * 3600 * 1000)

struct rule {
    uint32_t remaining;

    /* The period of the last backup that this rule retained. */
    uint64_t period;
};

static bool rule_retains(struct rule *rule, uint64_t period)
{
    if (rule->remaining == 0 || period == rule->period) {
        return false;
    }
    rule->remaining--;
    rule->period = period;
    return true;
}

/* Only intact backups count toward the limits, so a corrupt backup never causes an intact one to be
 * deleted. A corrupt backup expires at the same time as it would if it were intact. */
void retention_select_expired(const Norikv__V1__Schedule *schedule,
                              Norikv__V1__Backup *const *backups, size_t count, bool *out_expired)
{
    struct rule last = {schedule->keep_last, UINT64_MAX};
    struct rule daily = {schedule->keep_daily, UINT64_MAX};
    struct rule weekly = {schedule->keep_weekly, UINT64_MAX};
    bool has_policy = (last.remaining | daily.remaining | weekly.remaining) != 0;
    for (size_t i = count; i-- > 0;) {
        const Norikv__V1__Backup *backup = backups[i];
        out_expired[i] = false;
        if (!has_policy || strcmp(backup->schedule, schedule->name) != 0) {
            continue;
        }
        struct rule rules[] = {last, daily, weekly};
        uint64_t day = backup->began_ms / MS_PER_DAY;
        bool retained = rule_retains(&rules[0], i);
        retained |= rule_retains(&rules[1], day);

        /* The offset aligns weeks to Monday, because January 1, 1970 was a Thursday. */
        retained |= rule_retains(&rules[2], (day + 3) / 7);
        out_expired[i] = !retained;
        if (backup->state == NORIKV__V1__BACKUP__STATE__GOOD) {
            last = rules[0];
            daily = rules[1];
            weekly = rules[2];
        }
    }
}
