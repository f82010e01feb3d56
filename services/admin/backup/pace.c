#include "services/admin/backup/pace.h"

/* The positions in a cycle. The intervals before FIRST_COPYING measure the baseline. */
#define FIRST_COPYING        2
#define DRAINING             9
#define CYCLE_LENGTH         10

#define IDLE_AFTER_US        NK_US_PER_SEC
#define MEASUREMENT_AGE_US   NK_US_PER_SEC
#define RETRY_US             (10 * NK_US_PER_MS)

/* A node is stalled if it has pending requests but completes no request for this long. */
#define STALLED_AFTER_US     NK_US_PER_SEC

/* Work that starts late because of timer granularity may make up for at most this much lost
 * time. */
#define CATCH_UP_US          (2 * NK_US_PER_MS)

/* The weight of a new baseline sample. Scaling the samples preserves precision when the baseline is
 * decayed with integer arithmetic. */
#define BASELINE_WEIGHT      256

/* The baseline does not decay below this many samples, so that it is usable under a light load. */
#define BASELINE_SAMPLES_MIN 300

/* A request is slow if its latency exceeds this percentage of the baseline's 99th percentile. The
 * goal is to stay within 150%. The threshold is lower because latencies are rounded up to histogram
 * buckets twice, and because the backup still has some effect on the baseline intervals. */
#define SLOW_PERCENT         110

/* By the definition of the 99th percentile, one in this many requests may be slow. */
#define REQUESTS_PER_SLOW    100

/* The debt is capped at the number of requests in this many cycles, because a burst of slow
 * requests may have been caused by something other than the backup. */
#define DEBT_CYCLES_MAX      12

void pace_init(struct pace *pace)
{
    *pace = (struct pace){.rate = PACE_RATE_INITIAL, .position = DRAINING};
}

bool pace_is_idle(const struct pace *pace, uint64_t now_us)
{
    return now_us < pace->measured_until_us && now_us >= pace->active_until_us;
}

static uint64_t count_slow_requests(const struct pace *pace)
{
    uint64_t p99_us = nk_latencies_percentile_us(&pace->baseline, 99);
    return p99_us > 0 ? nk_latencies_count_above(&pace->loaded, p99_us * SLOW_PERCENT / 100) : 0;
}

/* The 99th percentile of a single cycle is too noisy to control the rate. Instead, slow requests in
 * excess of the permitted fraction are accumulated in `debt`, which fast requests reduce. The rate
 * is not increased until `debt` is zero. This keeps the fraction of slow requests over the whole
 * backup close to the permitted fraction. */
static void adjust_rate(struct pace *pace, uint64_t now_us)
{
    uint64_t count = nk_latencies_count(&pace->loaded);
    uint64_t cost = count_slow_requests(pace) * REQUESTS_PER_SLOW;
    pace->debt = nk_min_u64(pace->debt + cost - nk_min_u64(count, pace->debt + cost),
                            DEBT_CYCLES_MAX * count + REQUESTS_PER_SLOW);
    if (pace->overloaded || cost > count) {
        pace->rate = pace->overloaded || cost > 5 * count ? pace->rate * 2 / 3 : pace->rate * 7 / 8;
        pace->rate = nk_max_u64(pace->rate, PACE_RATE_MIN);
    } else if (pace->debt == 0 && now_us < pace->measured_until_us &&
               pace->cycle_bytes >= pace->rate / 2) {
        /* Increase the rate only if the backup used at least half of it. Otherwise, the
         * measurements do not show that the current rate is safe. */
        pace->rate += pace->rate / 4;
    }
    pace->overloaded = false;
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
        /* Position the cycle so that a baseline is measured first when clients become active. */
        pace->position = DRAINING - 1;
        return true;
    }
    if (pace->position == DRAINING && !drained) {
        return true;
    }
    pace->position = (pace->position + 1) % CYCLE_LENGTH;
    if (pace->position == FIRST_COPYING) {
        adjust_rate(pace, now_us);
    }
    return true;
}

/* Overload is recorded even during a baseline interval, because a disk that the backup has
 * saturated does not recover during such a short pause. */
static void record_overload(struct pace *pace, uint64_t now_us)
{
    pace->overloaded = true;
    pace->active_until_us = now_us + IDLE_AFTER_US;
}

/* Returns false if a count has decreased, which means that the node has restarted. */
static bool continues_report(const struct pace_report *previous, const struct pace_report *report)
{
    bool continues = report->rejected >= previous->rejected;
    for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
        continues &= report->latencies.counts[i] >= previous->latencies.counts[i];
    }
    return continues;
}

/* Returns the number of requests that have completed between the two reports. */
static uint64_t add_latencies(struct pace *pace, const struct pace_report *previous,
                              const struct pace_report *report, bool is_baseline)
{
    uint64_t completed = 0;
    for (size_t i = 0; i < NK_LATENCY_BUCKETS; i++) {
        uint64_t count = report->latencies.counts[i] - previous->latencies.counts[i];
        completed += count;
        if (is_baseline) {
            pace->baseline.counts[i] += count * BASELINE_WEIGHT;
        } else {
            pace->loaded.counts[i] += count;
        }
    }
    return completed;
}

void pace_add_report(struct pace *pace, struct pace_node *node, const struct pace_report *report,
                     bool is_baseline, uint64_t now_us)
{
    const struct pace_report *previous = &node->report;
    if (node->has_report && continues_report(previous, report)) {
        uint64_t completed = add_latencies(pace, previous, report, is_baseline);
        if (completed > 0 || report->pending > 0) {
            pace->active_until_us = now_us + IDLE_AFTER_US;
        }
        if (completed > 0 || report->pending == 0 || previous->pending == 0) {
            node->progress_us = now_us;
        }
        if (report->rejected > previous->rejected ||
            now_us - node->progress_us >= STALLED_AFTER_US) {
            record_overload(pace, now_us);
        }
        node->measured_us = now_us;
    } else {
        node->progress_us = now_us;
    }
    node->has_report = true;
    node->report = *report;
}

void pace_add_timeout(struct pace *pace, uint64_t now_us)
{
    record_overload(pace, now_us);
}

void pace_set_oldest_measurement(struct pace *pace, uint64_t measured_us)
{
    pace->measured_until_us = measured_us != 0 ? measured_us + MEASUREMENT_AGE_US : 0;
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
    if (now_us < pace->next_admission_us) {
        return nk_min_u64(pace->next_admission_us - now_us, RETRY_US);
    }
    pace->next_admission_us =
        nk_max_u64(pace->next_admission_us, now_us - nk_min_u64(now_us, CATCH_UP_US)) +
        bytes * NK_US_PER_SEC / pace->rate;
    pace->cycle_bytes += bytes;
    return 0;
}
