#include "latency.h"

#include "units.h"

#define BUCKETS_PER_OCTAVE 8

static uint64_t upper_bound_us(size_t bucket)
{
    return (uint64_t)(BUCKETS_PER_OCTAVE + 1 + bucket % BUCKETS_PER_OCTAVE)
           << (4 + bucket / BUCKETS_PER_OCTAVE);
}

void nk_latencies_add(struct nk_latencies *latencies, uint64_t latency_us)
{
    uint64_t scaled = nk_max_u64(latency_us / 16, BUCKETS_PER_OCTAVE);
    size_t octave = 0;
    for (; scaled >= 2 * BUCKETS_PER_OCTAVE; scaled /= 2) {
        octave++;
    }
    size_t bucket = octave * BUCKETS_PER_OCTAVE + (size_t)scaled - BUCKETS_PER_OCTAVE;
    latencies->counts[nk_min_size(bucket, NK_LATENCY_BUCKETS - 1)]++;
}

uint64_t nk_latencies_count(const struct nk_latencies *latencies)
{
    uint64_t count = 0;
    for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
        count += latencies->counts[i];
    }
    return count;
}

uint64_t nk_latencies_count_above(const struct nk_latencies *latencies, uint64_t latency_us)
{
    uint64_t count = 0;
    for (size_t i = 1; i < NK_LATENCY_BUCKETS; i++) {
        count += upper_bound_us(i - 1) >= latency_us ? latencies->counts[i] : 0;
    }
    return count;
}

uint64_t nk_latencies_percentile_us(const struct nk_latencies *latencies, unsigned percentile)
{
    uint64_t rank = (nk_latencies_count(latencies) * percentile + 99) / 100;
    uint64_t seen = 0;
    for (size_t i = 0; i < NK_LATENCY_BUCKETS && rank > 0; i++) {
        seen += latencies->counts[i];
        if (seen >= rank) {
            return upper_bound_us(i);
        }
    }
    return 0;
}
