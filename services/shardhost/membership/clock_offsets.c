#include "services/shardhost/membership/clock_offsets.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "services/shardhost/membership/peer_addresses.h"

/* The alert NorikvClockOffset uses the same threshold. */
#define WARNING_OFFSET_MS   ((uint64_t)1000)
#define WARNING_INTERVAL_US (600 * NK_US_PER_SEC)

/* A reading is ignored when the peer has not completed a probe for this long. */
#define READING_VALID_US    (30 * NK_US_PER_SEC)

#define MEDIAN_VALID_US     (100 * NK_US_PER_MS)

/* Readings are capped so that an offset in microseconds fits in a gauge. */
#define WALL_MS_MAX         ((uint64_t)1 << 52)

/* The clock offset metric for one node. The metrics registry points to the gauge, so this struct is
 * never moved or removed. */
struct peer_offset {
    struct peer_offset *next;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    struct nk_gauge offset_us;
    struct nk_series *series;
    bool measured;

    /* The time at which the warning is next logged, or 0 if the offset is below the threshold. */
    uint64_t next_warning_us;
};

/* A wall clock reading, bracketed by two monotonic clock readings so that a process pause is not
 * mistaken for a clock offset. */
struct own_reading {
    uint64_t before_us;
    uint64_t wall_ms;
    uint64_t after_us;
};

struct clock_offsets {
    struct peer_offset *first;

    /* The reading of this node's clock that is furthest ahead of the monotonic clock. */
    struct own_reading peak;

    /* The last result of measure_cluster_time, or zero, and the times around that call. */
    struct median_wall_time median;
    uint64_t median_before_us;
    uint64_t median_after_us;
};

static struct own_reading read_own_clock(const struct host *host)
{
    struct own_reading own = {.before_us = host_now_us(host)};
    own.wall_ms = nk_min_u64(nk_wall_ms(&host->env->clock), WALL_MS_MAX);
    own.after_us = host_now_us(host);
    return own;
}

void clock_offsets_open(struct host *host)
{
    host->clock_offsets = nk_alloc_zero(1, sizeof *host->clock_offsets);

    /* The replicas are about to advance their log time from this clock. */
    host->clock_offsets->peak = read_own_clock(host);
}

void clock_offsets_close(struct host *host)
{
    struct clock_offsets *offsets = host->clock_offsets;
    while (offsets != NULL && offsets->first != NULL) {
        struct peer_offset *peer = offsets->first;
        offsets->first = peer->next;
        nk_free(peer);
    }
    nk_free(offsets);
    host->clock_offsets = NULL;
}

/* Records a reading, and returns the time that this node's clock would show if it had not been set
 * back since the process started. */
static uint64_t advance_steady_clock(struct clock_offsets *offsets, struct own_reading own)
{
    uint64_t steady_ms =
        offsets->peak.wall_ms + (own.before_us - offsets->peak.after_us) / NK_US_PER_MS;
    if (own.wall_ms < steady_ms) {
        return steady_ms;
    }
    offsets->peak = own;
    return own.wall_ms;
}

/* Estimates a peer's wall time at the moment when `own` was read. From the range of possible
 * values, the one closest to this node's clock is chosen. Returns false if the peer has no recent
 * reading. */
static bool peer_wall_ms(const struct host *host, uint64_t store, struct own_reading own,
                         uint64_t *out_wall_ms)
{
    struct peers_clock_reading reading = peers_clock_reading(host->peers, store);
    if (reading.wall_ms == 0 || own.after_us - reading.received_us >= READING_VALID_US) {
        return false;
    }

    /* The upper bound includes the fractions of a millisecond that were truncated. */
    uint64_t read_ms = nk_min_u64(reading.wall_ms, WALL_MS_MAX);
    uint64_t earliest_ms = read_ms + (own.before_us - reading.received_us) / NK_US_PER_MS;
    uint64_t latest_ms = read_ms + (own.after_us - reading.sent_us) / NK_US_PER_MS + 1;
    *out_wall_ms = nk_min_u64(nk_max_u64(own.wall_ms, earliest_ms), latest_ms);
    return true;
}

static struct peer_offset *find_or_add_peer(struct host *host, const char *node_id)
{
    struct clock_offsets *offsets = host->clock_offsets;
    for (struct peer_offset *peer = offsets->first; peer != NULL; peer = peer->next) {
        if (strcmp(peer->node_id, node_id) == 0) {
            return peer;
        }
    }
    struct peer_offset *peer = nk_alloc_zero(1, sizeof *peer);
    (void)snprintf(peer->node_id, sizeof peer->node_id, "%s", node_id);
    struct nk_metric metric = {
        .name = "shardhost_clock_offset_seconds",
        .help = "Clock offset between the peer and this node in seconds, corrected for network "
                "delay. A positive value means that the peer's clock is ahead.",
        .labels = {{"peer", peer->node_id}},
        .scale = NK_SCALE_US_AS_SECONDS,
    };
    peer->series = nk_registry_add_gauge(host->context->metrics, &metric, &peer->offset_us);
    peer->next = offsets->first;
    offsets->first = peer;
    return peer;
}

static void record_offset(struct host *host, struct peer_offset *peer, int64_t offset_ms)
{
    uint64_t now_us = host_now_us(host);
    uint64_t distance_ms = (uint64_t)llabs(offset_ms);
    peer->measured = true;
    nk_gauge_set(&peer->offset_us, offset_ms * (int64_t)NK_US_PER_MS);
    if (distance_ms > WARNING_OFFSET_MS && now_us >= peer->next_warning_us) {
        peer->next_warning_us = now_us + WARNING_INTERVAL_US;
        nk_log_warn(&host->env->log, "shardhost.clock",
                    "clock differs from a peer's clock; check time synchronization on both nodes",
                    NK_LOG_TEXT("peer", peer->node_id),
                    NK_LOG_TEXT("peer_is", offset_ms > 0 ? "ahead" : "behind"),
                    NK_LOG_NUMBER("offset_ms", distance_ms));
    } else if (distance_ms <= WARNING_OFFSET_MS / 2 && peer->next_warning_us != 0) {
        peer->next_warning_us = 0;
        nk_log_info(&host->env->log, "shardhost.clock", "clock agrees with the peer's clock again",
                    NK_LOG_TEXT("peer", peer->node_id));
    }
}

void clock_offsets_tick(struct host *host)
{
    struct own_reading own = read_own_clock(host);
    (void)advance_steady_clock(host->clock_offsets, own);
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        uint64_t store = peers_store_at(host->peers, i);
        uint64_t peer_ms;
        if (peer_wall_ms(host, store, own, &peer_ms) &&
            peer_addresses_resolve_node(host, store)[0] != '\0') {
            record_offset(host, find_or_add_peer(host, peer_addresses_resolve_node(host, store)),
                          (int64_t)peer_ms - (int64_t)own.wall_ms);
        }
    }
    for (struct peer_offset *peer = host->clock_offsets->first; peer != NULL; peer = peer->next) {
        nk_series_show(peer->series, peer->measured);
        peer->measured = false;
    }
}

static int compare_times(const void *left, const void *right)
{
    const uint64_t *a = left;
    const uint64_t *b = right;
    return (*a > *b) - (*a < *b);
}

struct median_wall_time clock_offsets_median(const struct host *host)
{
    struct own_reading own = read_own_clock(host);
    uint64_t *times_ms = nk_alloc_zero(peers_count(host->peers) + 1, sizeof *times_ms);
    size_t count = 0;
    times_ms[count++] = own.wall_ms;
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        count += peer_wall_ms(host, peers_store_at(host->peers, i), own, &times_ms[count]);
    }
    qsort(times_ms, count, sizeof *times_ms, compare_times);
    struct median_wall_time median = {times_ms[(count - 1) / 2], times_ms[count / 2]};
    nk_free(times_ms);
    return median;
}

/* A node without peers ignores backward steps of its clock, because they would reopen retry windows
 * whose records have expired. Nodes with peers cannot do so, because a node that remembered a step
 * would reject the windows of a node that has restarted since then. */
static struct median_wall_time measure_cluster_time(const struct host *host)
{
    if (peers_count(host->peers) > 0) {
        return clock_offsets_median(host);
    }
    uint64_t steady_ms = advance_steady_clock(host->clock_offsets, read_own_clock(host));
    return (struct median_wall_time){steady_ms, steady_ms};
}

struct median_wall_time clock_offsets_cluster_time(const struct host *host, uint64_t *out_now_us)
{
    struct clock_offsets *offsets = host->clock_offsets;
    uint64_t now_us = host_now_us(host);
    if (offsets->median.high_ms == 0 || now_us - offsets->median_before_us >= MEDIAN_VALID_US) {
        offsets->median_before_us = now_us;
        offsets->median = measure_cluster_time(host);
        now_us = host_now_us(host);
        offsets->median_after_us = now_us;
    }
    *out_now_us = now_us;
    return (struct median_wall_time){
        .low_ms = offsets->median.low_ms + (now_us - offsets->median_after_us) / NK_US_PER_MS,
        .high_ms = offsets->median.high_ms + (now_us - offsets->median_before_us) / NK_US_PER_MS,
    };
}
