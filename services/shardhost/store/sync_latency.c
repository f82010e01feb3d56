#include "services/shardhost/store/sync_latency.h"

#include <stdlib.h>

#include "common/base/round_trip.h"
#include "common/base/units.h"

/* A sync counts toward the median for this long, and a disk must be slower for this long before it
 * is reported. The two durations are equal so that, if all disks slow down at once, the earlier
 * syncs of a rarely used peer have expired before any host reports its disk. */
#define WINDOW_US   (5 * NK_US_PER_SEC)

/* A disk is slower if its syncs take this many times as long as those of its peers, plus
 * NK_LAN_ROUND_TRIP_US. A smaller difference is comparable to the network delay of a write. */
#define SLOW_FACTOR 3

void sync_latency_add(struct sync_latency *latency, uint64_t now_us, uint64_t took_us,
                      uint64_t bytes)
{
    /* A large sync counts with its duration per MiB, because a host that is catching up writes more
     * at a time than its peers do. */
    size_t at = latency->count++ % SYNC_LATENCY_SAMPLES;
    latency->samples[at].ended_us = now_us;
    latency->samples[at].took_us = nk_max_u64(took_us / (1 + bytes / NK_MIB), 1);
}

/* Sorts the values and returns their upper median, or 0 if there are no values. */
static uint64_t find_median(uint64_t *values, size_t count)
{
    if (count == 0) {
        return 0;
    }
    qsort(values, count, sizeof *values, nk_compare_u64);
    return values[count / 2];
}

void sync_latency_compare(struct sync_latency *latency, uint64_t now_us, uint64_t *peers_us,
                          size_t peer_count)
{
    uint64_t recent_us[SYNC_LATENCY_SAMPLES];
    size_t count = 0;
    uint64_t last_sync_us = 0;
    for (size_t i = 0; i < nk_min_size(latency->count, SYNC_LATENCY_SAMPLES); i++) {
        if (now_us < latency->samples[i].ended_us + WINDOW_US) {
            recent_us[count++] = latency->samples[i].took_us;
            last_sync_us = nk_max_u64(last_sync_us, latency->samples[i].ended_us);
        }
    }
    latency->median_us = find_median(recent_us, count);

    /* Keep the last value of the peers while the condition is active, so that a slow disk does not
     * appear to have recovered when the cluster becomes idle. */
    bool active = condition_is_active(&latency->slower_than_peers);
    if (peer_count > 0 || !active) {
        latency->peers_us = find_median(peers_us, peer_count);
    }
    bool slower = latency->peers_us != 0 &&
                  latency->median_us > SLOW_FACTOR * latency->peers_us + NK_LAN_ROUND_TRIP_US;
    if (!slower) {
        latency->slower_since_us = 0;
    } else if (latency->slower_since_us == 0) {
        latency->slower_since_us = now_us;
    }
    if (count > 0) {
        condition_observe(&latency->slower_than_peers, now_us,
                          slower &&
                              (active || last_sync_us >= latency->slower_since_us + WINDOW_US));
    }
}
