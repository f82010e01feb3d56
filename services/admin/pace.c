#include "services/admin/pace.h"

/* The positions in a cycle. The intervals before FIRST_COPYING measure the baseline. */
#define FIRST_COPYING        2
#define DRAINING             9
#define CYCLE_LENGTH         10

#define IDLE_AFTER_US        NK_US_PER_SEC
#define RETRY_US             (10 * NK_US_PER_MS)

/* Work that starts late because of timer granularity may catch up by this much. */
#define CATCH_UP_US          (2 * NK_US_PER_MS)

/* The weight of a new baseline sample. It leaves room for the decay in integer arithmetic. */
#define BASELINE_WEIGHT      256

/* The baseline does not decay below this many samples, so that it is usable under a light load. */
#define BASELINE_SAMPLES_MIN 300

/* A request is slow if its latency exceeds this percentage of the baseline's 99th percentile. The
 * goal is 150%. The limit is lower because the histogram rounds up twice, and because some effects
 * of the backup reach into the baseline. */
#define SLOW_PERCENT         110

/* One request in this many may be slow, which is what the 99th percentile means. */
#define REQUESTS_PER_SLOW    100

/* The debt is limited to the requests of this many cycles, because a burst of slow requests may
 * have had another cause. */
#define DEBT_CYCLES_MAX      12

void pace_init(struct pace *pace)
{
    *pace = (struct pace){.rate = PACE_RATE_INITIAL, .position = DRAINING};
}

bool pace_is_idle(const struct pace *pace, uint64_t now_us)
{
    return pace->measured && now_us >= pace->active_until_us;
}

static uint64_t count_slow_requests(const struct pace *pace)
{
    uint64_t p99_us = nk_latencies_percentile_us(&pace->baseline, 99);
    return p99_us > 0 ? nk_latencies_count_above(&pace->loaded, p99_us * SLOW_PERCENT / 100) : 0;
}

/* The percentile of a single cycle is too noisy to steer by. Instead, slow requests beyond the
 * permitted share become a debt, and the rate does not grow until fast requests have repaid it. The
 * share of slow requests over the whole backup therefore stays near the permitted one. */
static void adjust_rate(struct pace *pace)
{
    uint64_t count = nk_latencies_count(&pace->loaded);
    uint64_t cost = count_slow_requests(pace) * REQUESTS_PER_SLOW;
    pace->debt = nk_min_u64(pace->debt + cost - nk_min_u64(count, pace->debt + cost),
                            DEBT_CYCLES_MAX * count + REQUESTS_PER_SLOW);
    if (cost > count) {
        pace->rate = cost > 5 * count ? pace->rate * 2 / 3 : pace->rate * 7 / 8;
        pace->rate = nk_max_u64(pace->rate, PACE_RATE_MIN);
    } else if (pace->debt == 0 && pace->measured && pace->cycle_bytes >= pace->rate / 2) {
        /* A rate that was not used has not been tested, so it does not grow. */
        pace->rate += pace->rate / 4;
    }
    pace->cycle_bytes = 0;
    pace->loaded = (struct nk_latencies){0};
    if (nk_latencies_count(&pace->baseline) > BASELINE_SAMPLES_MIN * BASELINE_WEIGHT) {
        for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
            pace->baseline.counts[i] = pace->baseline.counts[i] * 7 / 8;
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
