#pragma once

/* Which backups a schedule deletes: admin.proto, Schedule.  Days and weeks are those of UTC, and a
 * week begins on Monday. */

#include <stdbool.h>

#include "proto/norikv/v1/admin.pb-c.h"

/* `backups`: of one cluster, oldest first.  Sets out_expired[i] for each of them. */
void retention_choose(const Norikv__V1__Schedule *schedule, Norikv__V1__Backup *const *backups,
                      size_t count, bool *out_expired);
