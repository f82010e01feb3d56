#pragma once

#include <stddef.h>

#include "common/base/units.h"

/* Returns the minimum interval between two scans of a table that has one entry per node. Both the
 * cost of a scan and the rate of the events that prompt it grow with the cluster, so scanning after
 * every event would take quadratic time. The result is 0 for fewer than eight entries, and 12 ms
 * for 50 entries. */
static inline uint64_t nk_scan_interval_us(size_t entry_count)
{
    return entry_count / 8 * 2 * NK_US_PER_MS;
}
