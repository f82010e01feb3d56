#pragma once

/* Probes shard 0, and polls the shardhosts for the reports from which the health monitor and the
 * ok-to-stop checks are computed. All functions must be called on the event loop thread. */

#include "services/gateway/api/ok_to_stop.h"
#include "services/gateway/health/monitor.h"
#include "services/gateway/routing/dispatcher.h"

/* The number of shortest intervals between two polls while the cluster settles. */
#define SETTLE_POLLS 4

struct health_poller {
    /* The owner sets these borrowed pointers, and zeroes the other fields. */
    const struct nk_service_context *context;
    struct gateway_dispatcher *dispatcher;
    const struct health_monitor *monitor;
    struct ok_to_stop *ok_to_stop;

    /* When the shardhosts were last polled, when the routes last changed, and when frequent polling
     * ends. */
    uint64_t polled_us;
    uint64_t routes_changed_us;
    uint64_t settle_until_us;
    struct gateway_request probe;
    bool probe_running;

    /* The owner sets this to 0 to request a probe at once. */
    uint64_t probe_due_us;
};

/* Returns the shortest polling interval. The interval grows with the number of shards, because
 * reports are more expensive to produce for more shards. */
uint64_t health_poller_interval_min_us(const struct nk_config *config);

/* Starts a probe if one is due, and then returns true. The probe completes through the dispatcher's
 * `completed` callback, like a client's request, and possibly before this function returns. */
[[nodiscard]] bool health_poller_probe(struct health_poller *poller, uint64_t now);

void health_poller_record_route_change(struct health_poller *poller, uint64_t now);

/* Polls the shardhosts if a poll is due. Returns the time of the next poll or probe. */
uint64_t health_poller_tick(struct health_poller *poller, uint64_t now);
