#include "services/admin/pace.h"

/* The positions in a cycle. The intervals before FIRST_COPYING measure the baseline. */
#define FIRST_COPYING     2
#define DRAINING          9
#define CYCLE_LENGTH      10

#define IDLE_AFTER_US     NK_US_PER_SEC
#define RETRY_US          (10 * NK_US_PER_MS)

/* Work that starts late because of timer granularity may catch up by this much. */
#define CATCH_UP_US       (2 * NK_US_PER_MS)

/* A comparison needs this many requests on each side. */
#define SAMPLES_MIN       10

/* The weight of a new baseline sample. It leaves room for the decay in integer arithmetic. */
#define BASELINE_WEIGHT   256

/* The permitted latencies as a percentage of the baseline. The goal is 150% at the 99th percentile.
 * The limit is lower because the rate oscillates around it. The 90th percentile is less noisy, so
 * it also reveals an effect that outliers in the baseline would hide. */
#define P99_LIMIT_PERCENT 130
#define P90_LIMIT_PERCENT 120

void pace_init(struct pace *pace)
{
    *pace = (struct pace){.rate = PACE_RATE_INITIAL, .position = DRAINING};
}

bool pace_is_idle(const struct pace *pace, uint64_t now_us)
{
    return pace->measured && now_us >= pace->active_until_us;
}

static bool exceeds_baseline(const struct pace *pace, unsigned percentile, uint64_t limit_percent)
{
    return nk_latencies_percentile_us(&pace->loaded, percentile) * 100 >
           nk_latencies_percentile_us(&pace->baseline, percentile) * limit_percent;
}

static void adjust_rate(struct pace *pace)
{
    bool comparable = nk_latencies_count(&pace->loaded) >= SAMPLES_MIN &&
                      nk_latencies_count(&pace->baseline) >= SAMPLES_MIN * BASELINE_WEIGHT;
    if (comparable && (exceeds_baseline(pace, 99, P99_LIMIT_PERCENT) ||
                       exceeds_baseline(pace, 90, P90_LIMIT_PERCENT))) {
        pace->rate = nk_max_u64(pace->rate * 2 / 3, PACE_RATE_MIN);
    } else if (pace->measured && pace->cycle_bytes >= pace->rate / 2) {
        /* A rate that was not used has not been tested, so it does not grow. */
        pace->rate += pace->rate / 4;
    }
    pace->cycle_bytes = 0;
    if (comparable) {
        pace->loaded = (struct nk_latencies){0};
        for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
            pace->baseline.counts[i] = pace->baseline.counts[i] * 3 / 4;
        }
    }
}

bool pace_end_interval(struct pace *pace, uint64_t now_us, bool drained, bool *out_is_baseline)
{
    if (now_us < pace->interval_end_us) {
        return false;
    }
    *out_is_baseline = pace->position < FIRST_COPYING;
    pace->interval_end_us = now_us + PACE_INTERVAL_US;
    if (pace_is_idle(pace, now_us)) {
        /* When clients appear, the next step is to measure their baseline. */
        pace->position = DRAINING - 1;
        return true;
    }
    if (pace->position == DRAINING && !drained) {
        return true;
    }
    pace->position = (pace->position + 1) % CYCLE_LENGTH;
    if (pace->position == FIRST_COPYING) {
        adjust_rate(pace);
    }
    return true;
}

void pace_add_latencies(struct pace *pace, const struct nk_latencies *latencies, bool is_baseline,
                        uint64_t now_us)
{
    pace->measured = true;
    if (nk_latencies_count(latencies) > 0) {
        pace->active_until_us = now_us + IDLE_AFTER_US;
    }
    for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
        if (is_baseline) {
            pace->baseline.counts[i] += latencies->counts[i] * BASELINE_WEIGHT;
        } else {
            pace->loaded.counts[i] += latencies->counts[i];
        }
    }
}

uint64_t pace_admit(struct pace *pace, uint64_t bytes, uint64_t now_us)
{
    if (pace_is_idle(pace, now_us)) {
        pace->position = DRAINING - 1;
        return 0;
    }
    if (pace->position < FIRST_COPYING || pace->position == DRAINING) {
        return RETRY_US;
    }
    if (now_us < pace->paid_us) {
        return nk_min_u64(pace->paid_us - now_us, RETRY_US);
    }
    pace->paid_us = nk_max_u64(pace->paid_us, now_us - nk_min_u64(now_us, CATCH_UP_US)) +
                    bytes * NK_US_PER_SEC / pace->rate;
    pace->cycle_bytes += bytes;
    return 0;
}
