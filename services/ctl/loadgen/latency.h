#pragma once

/* A latency histogram with 64 buckets per power of two, which gives percentiles an error of at most
 * 1.6%. */

#include <stddef.h>
#include <stdint.h>

#define LATENCY_SUB_BITS 6
#define LATENCY_BUCKETS  ((size_t)(64 - LATENCY_SUB_BITS + 1) << LATENCY_SUB_BITS)

struct latency {
    uint64_t count;
    uint64_t max_ns;
    uint64_t buckets[LATENCY_BUCKETS];
};

void latency_add(struct latency *latency, uint64_t ns);
void latency_merge(struct latency *latency, const struct latency *other);

/* Returns a quantile in microseconds. For example, a `share` of 0.5 selects the median. */
double latency_us(const struct latency *latency, double share);
