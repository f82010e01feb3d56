#pragma once

/* Detects a disk that is slow relative to the disks of the other hosts.
 *
 * Each host reports the median duration of its recent log syncs in its heartbeats, and compares its
 * own median with those of its peers. Slowness that affects all hosts is therefore not detected
 * here. A zeroed struct is valid. Times come from nk_mono_us, and the functions perform no I/O. */

#include <stddef.h>

#include "services/shardhost/store/condition.h"

#define SYNC_LATENCY_SAMPLES ((size_t)32)

/* Other modules may read `median_us`, `peers_us` and `slower_than_peers`. */
struct sync_latency {
    /* A ring buffer of the latest syncs, and the total number of syncs. */
    struct {
        uint64_t ended_us;
        uint64_t took_us;
    } samples[SYNC_LATENCY_SAMPLES];
    size_t count;

    /* The median duration of the recent syncs at the last comparison, or 0 if the log was idle. */
    uint64_t median_us;

    /* The duration with which `median_us` was compared, or 0 if it is unknown. */
    uint64_t peers_us;

    /* The time since which every comparison has found the disk to be slower, or 0. */
    uint64_t slower_since_us;
    struct condition slower_than_peers;
};

/* Records a sync that ended at `now_us` and wrote `bytes`. */
void sync_latency_add(struct sync_latency *latency, uint64_t now_us, uint64_t took_us,
                      uint64_t bytes);

/* Updates the public fields. `peers_us` holds the nonzero medians that `peer_count` peers have
 * reported, and is sorted in place. Call it about once per heartbeat. */
void sync_latency_compare(struct sync_latency *latency, uint64_t now_us, uint64_t *peers_us,
                          size_t peer_count);
