#include "services/gateway/health_poller.h"

/* A probe may be delayed by up to this long, so that it coincides with a shardhost heartbeat and
 * causes no extra wakeup. To keep the average interval at one second, each probe is scheduled early
 * by half of this value. */
#define PROBE_SLACK_US    ((uint64_t)(100 * NK_US_PER_MS))
#define PROBE_INTERVAL_US ((uint64_t)NK_US_PER_SEC)

/* The number of round trips allowed for a probe. The probe and its ReadIndex request take two, and
 * a redirect takes a third. */
#define PROBE_ROUND_TRIPS 4

/* The gateway normally polls the shardhosts for reports whenever it sends a probe. If the cluster
 * is unhealthy and has changed within the last SETTLE_US, the gateway polls more often, so that
 * /health shows the recovery promptly. The shortest interval is used while an ok-to-stop check is
 * pending. */
#define POLL_MIN_US       ((uint64_t)(40 * NK_US_PER_MS))
#define POLL_US_PER_SHARD ((uint64_t)10)
#define POLL_US_PER_LINK  ((uint64_t)200)
#define SETTLE_US         ((uint64_t)(5 * NK_US_PER_SEC))

/* A change restarts the frequent polling only after the routes have been stable for this long,
 * because rebalancing changes them continuously. */
#define ROUTES_QUIET_US   NK_US_PER_SEC

uint64_t health_poller_interval_min_us(const struct nk_config *config)
{
    return POLL_MIN_US + POLL_US_PER_SHARD * config->cluster.total_shards;
}

void health_poller_record_route_change(struct health_poller *poller, uint64_t now)
{
    if (now - poller->routes_changed_us >= ROUTES_QUIET_US) {
        poller->settle_until_us = now + SETTLE_US;
    }
    poller->routes_changed_us = now;
}

/* Returns the shortest interval between the polls that follow a change in the cluster. All gateways
 * poll at that time, and each report lists the links of its shardhost, so the interval grows with
 * the square of the number of nodes. The result is at least `base_us`. */
static uint64_t change_poll_interval_us(const struct health_poller *poller, uint64_t base_us)
{
    uint64_t nodes = gateway_router_node_count(gateway_dispatcher_router(poller->dispatcher));
    return nk_max_u64(base_us, nk_min_u64(nodes * nodes * POLL_US_PER_LINK, PROBE_INTERVAL_US / 2));
}

static void poll_reports(struct health_poller *poller, uint64_t now)
{
    const struct nk_health_reports *reports = health_monitor_reports(poller->monitor);
    const struct gateway_router *router = gateway_dispatcher_router(poller->dispatcher);
    struct nk_registry_version known = reports->registry.version;
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.request_sent_us = now;
    ok_to_stop_prepare_poll(poller->ok_to_stop, &request);
    request.registry_recovery = known.recovery;
    request.registry_index = known.index;
    struct nk_buf packed = {0};
    for (uint32_t i = 0; i < gateway_router_node_count(router); i++) {
        request.known_shards_hash =
            nk_health_reports_known_hash(reports, gateway_router_node(router, i)->node_id, now);
        nk_buf_clear(&packed);
        nk_pack(&request.base, &packed);
        gateway_dispatcher_request_positions(poller->dispatcher, i, nk_buf_bytes(&packed), now);
    }
    nk_buf_deinit(&packed);
    poller->polled_us = now;
}

uint64_t health_poller_tick(struct health_poller *poller, uint64_t now)
{
    uint64_t interval_us = health_poller_interval_min_us(poller->context->config);
    if (!ok_to_stop_pending(poller->ok_to_stop)) {
        if (now >= poller->settle_until_us ||
            nk_health_status(poller->context->health) == NK_HEALTHY) {
            /* Poll even if a probe is slow to complete, so that the reports do not become stale. */
            interval_us = nk_max_u64(interval_us, PROBE_INTERVAL_US + 2 * PROBE_SLACK_US);
        } else {
            interval_us = change_poll_interval_us(poller, interval_us * SETTLE_POLLS);
        }
    }

    /* health_poller_probe reads the clock again, so its poll can be later than `now`. */
    if (now >= poller->polled_us + interval_us) {
        poll_reports(poller, now);
    }
    return nk_min_u64(poller->polled_us + interval_us,
                      poller->probe_running ? UINT64_MAX : poller->probe_due_us + PROBE_SLACK_US);
}

static void probe_done(struct gateway_request *request)
{
    struct health_poller *poller = NK_CONTAINER_OF(request, struct health_poller, probe);
    poller->probe_running = false;
    nk_health_set_shard0(poller->context->health, request->err == NK_OK);
}

bool health_poller_probe(struct health_poller *poller, uint64_t now)
{
    if (poller->probe_running || now < poller->probe_due_us) {
        return false;
    }
    now = nk_mono_us(&poller->context->env->clock);
    poller->probe_running = true;
    poller->probe_due_us = now + PROBE_INTERVAL_US - PROBE_SLACK_US / 2;
    uint64_t trip_us = nk_rpc_longest_round_trip_us(gateway_dispatcher_rpc(poller->dispatcher));
    poller->probe = (struct gateway_request){
        .op = GATEWAY_OP_PROBE,
        .deadline_us = now + PROBE_INTERVAL_US + PROBE_ROUND_TRIPS * trip_us,
        .done = probe_done,
    };
    gateway_dispatcher_accept(poller->dispatcher, &poller->probe, now);
    if (now - poller->polled_us >=
        change_poll_interval_us(poller, health_poller_interval_min_us(poller->context->config))) {
        poll_reports(poller, now);
    }
    return true;
}
