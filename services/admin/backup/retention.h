#pragma once

/* Evaluates the retention policy of a schedule, which admin.proto specifies. deletion.c deletes the
 * expired backups. Days and weeks are in UTC, and weeks start on Monday. */

#include "proto/norikv/v1/admin.pb-c.h"

/* Sets out_retained[i] if backups[i] was the newest backup of some shard when a recovery happened.
 * Only recoveries with a counter above `through_recovery` are considered, and only once a backup
 * has followed them. Returns the highest counter that has been considered. The backups must belong
 * to one cluster and be sorted from oldest to newest. */
uint64_t retention_select_before_recoveries(Norikv__V1__Backup *const *backups, size_t count,
                                            uint64_t through_recovery, bool *out_retained);

/* Sets out_expired[i] if the schedule should delete backups[i]. The backups must belong to one
 * cluster and be sorted from oldest to newest. */
void retention_select_expired(const Norikv__V1__Schedule *schedule,
                              Norikv__V1__Backup *const *backups, size_t count, bool *out_expired);
