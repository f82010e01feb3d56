#pragma once

/* A latency histogram with enough resolution to compare percentiles. Each power-of-two range from
 * 128 microseconds to 8 seconds is divided into eight buckets. Latencies outside that range are
 * counted in the first or last bucket. The bucket counts are sent between processes, so the bucket
 * boundaries must not change.
 *
 * A zeroed struct is an empty histogram. The functions are pure and do not allocate. */

#include <stddef.h>
#include <stdint.h>

#define NK_LATENCY_BUCKETS ((size_t)128)

struct nk_latencies {
    uint64_t counts[NK_LATENCY_BUCKETS];
};

void nk_latencies_add(struct nk_latencies *latencies, uint64_t latency_us);

uint64_t nk_latencies_count(const struct nk_latencies *latencies);

/* Returns the number of latencies in the buckets that lie entirely at or above `latency_us`. */
uint64_t nk_latencies_count_above(const struct nk_latencies *latencies, uint64_t latency_us);

/* Returns the upper bound, in microseconds, of the bucket that contains the given percentile. The
 * result overestimates the percentile by at most 12.5%. Returns 0 if the histogram is empty. */
uint64_t nk_latencies_percentile_us(const struct nk_latencies *latencies, unsigned percentile);
