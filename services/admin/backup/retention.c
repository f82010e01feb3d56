#include "services/admin/backup/retention.h"

#include <stdlib.h>
#include <string.h>

#include "common/base/units.h"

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

/* The state of a policy while it visits the backups from newest to oldest. */
struct policy {
    struct rule last;
    struct rule daily;
    struct rule weekly;
};

static bool policy_retains(struct policy *policy, const Norikv__V1__Backup *backup, size_t position)
{
    uint64_t day = backup->began_ms / MS_PER_DAY;
    bool retained = rule_retains(&policy->last, position);
    retained |= rule_retains(&policy->daily, day);

    /* The offset aligns weeks to Monday, because January 1, 1970 was a Thursday. */
    retained |= rule_retains(&policy->weekly, (day + 3) / 7);
    return retained;
}

static bool is_intact(const Norikv__V1__Backup *backup)
{
    return backup->whole && (backup->state == NORIKV__V1__BACKUP__STATE__GOOD ||
                             backup->state == NORIKV__V1__BACKUP__STATE__INCOMPLETE);
}

static bool contains_shard(const Norikv__V1__Backup *backup, uint32_t shard)
{
    return backup->whole && (backup->n_missing_shards == 0 ||
                             bsearch(&shard, backup->missing_shards, backup->n_missing_shards,
                                     sizeof shard, nk_compare_u32) == NULL);
}

/* Returns whether backups[position] contains a shard that no later intact backup before `end`
 * contains. A corrupt backup qualifies, because its other shards can still be restored. Backups
 * share files, so one corrupt file can affect all of them. A backup whose key is missing may
 * contain any shard. */
static bool is_newest_for_a_shard(Norikv__V1__Backup *const *backups, size_t position, size_t end)
{
    size_t next = position + 1;
    while (next < end && !is_intact(backups[next])) {
        next++;
    }
    if (next == end) {
        return backups[position]->whole ||
               backups[position]->state == NORIKV__V1__BACKUP__STATE__LOCKED;
    }
    for (size_t i = 0; i < backups[next]->n_missing_shards; i++) {
        uint32_t shard = backups[next]->missing_shards[i];
        bool newest = contains_shard(backups[position], shard);
        for (size_t later = next + 1; newest && later < end; later++) {
            newest = !is_intact(backups[later]) || !contains_shard(backups[later], shard);
        }
        if (newest) {
            return true;
        }
    }
    return false;
}

uint64_t retention_select_before_recoveries(Norikv__V1__Backup *const *backups, size_t count,
                                            uint64_t through_recovery, bool *out_retained)
{
    for (size_t end = 0; end < count; end++) {
        out_retained[end] = false;
        if (backups[end]->recovery > through_recovery) {
            through_recovery = backups[end]->recovery;
            for (size_t i = 0; i < end; i++) {
                out_retained[i] |= is_newest_for_a_shard(backups, i, end);
            }
        }
    }
    return through_recovery;
}

/* Only good backups count toward the limits for good backups, so a corrupt, incomplete or
 * unauthenticated backup never displaces a good one. Incomplete backups count toward the limits for
 * each other, so that they do not accumulate while a shard is closed. A corrupt or unauthenticated
 * backup expires at the same time as it would if it were good. */
void retention_select_expired(const Norikv__V1__Schedule *schedule,
                              Norikv__V1__Backup *const *backups, size_t count, bool *out_expired)
{
    struct policy for_complete = {{schedule->keep_last, UINT64_MAX},
                                  {schedule->keep_daily, UINT64_MAX},
                                  {schedule->keep_weekly, UINT64_MAX}};
    struct policy for_incomplete = for_complete;
    bool has_policy = (schedule->keep_last | schedule->keep_daily | schedule->keep_weekly) != 0;
    for (size_t i = count; i-- > 0;) {
        const Norikv__V1__Backup *backup = backups[i];
        out_expired[i] = false;
        if (!has_policy || strcmp(backup->schedule, schedule->name) != 0) {
            continue;
        }
        struct policy trial = backup->n_missing_shards > 0 ? for_incomplete : for_complete;
        out_expired[i] =
            !policy_retains(&trial, backup, i) && !is_newest_for_a_shard(backups, i, count);
        if (backup->state == NORIKV__V1__BACKUP__STATE__GOOD) {
            for_complete = trial;
        }
        if (is_intact(backup)) {
            (void)policy_retains(&for_incomplete, backup, i);
        }
    }
}
