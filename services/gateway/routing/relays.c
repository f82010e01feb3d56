#include "services/gateway/routing/relays.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "common/cluster/relay.h"

/* An attempt sets up two connections, one after the other. */
#define ATTEMPT_ROUND_TRIPS 16

/* The timeout of an attempt doubles whenever every relay has failed. This limits the cost of a dead
 * node, and allows for a distant node whose round-trip time has never been measured. */
#define DOUBLINGS_MAX       4

/* A standby link is probed at this interval, which keeps its tunnel open. It is replaced if a probe
 * takes much longer than two round trips. */
#define PROBE_INTERVAL_US   (2 * NK_US_PER_SEC)
#define PROBE_ROUND_TRIPS   4

struct search {
    /* The relay of the last attempt, as an offset from the destination's number. Counting from the
     * destination spreads the tunnels over the relays. */
    uint32_t offset;
    uint32_t relay;
    uint32_t doublings;
    uint64_t deadline_us;

    /* The state that gossip reported for the destination at the last check. */
    enum nk_member_state state;
    bool in_use;
};

struct gateway_relays {
    struct gateway_links *links;
    const struct gateway_router *router;
    uint32_t in_use_count;
    struct search searches[NK_MEMBERS_MAX];
};

void gateway_relays_open(struct gateway_links *links, const struct gateway_router *router,
                         struct gateway_relays **out_relays)
{
    struct gateway_relays *relays = nk_alloc_zero(1, sizeof *relays);
    relays->links = links;
    relays->router = router;
    *out_relays = relays;
}

void gateway_relays_close(struct gateway_relays **relays)
{
    nk_free(*relays);
    *relays = NULL;
}

uint32_t gateway_relays_in_use(const struct gateway_relays *relays)
{
    return relays->in_use_count;
}

static bool can_relay(const struct gateway_relays *relays, uint32_t node)
{
    const struct gateway_link *link = &relays->links->links[node];
    return link->state == GATEWAY_LINK_RESPONSIVE && !nk_address_is_local(link->address);
}

/* Advances the search to the next usable relay. Returns false if there is none. */
static bool select_next_relay(struct gateway_relays *relays, uint32_t node)
{
    struct search *search = &relays->searches[node];
    uint32_t count = relays->links->count;
    for (uint32_t offset = search->offset + 1; offset <= search->offset + count; offset++) {
        uint32_t relay = (node + offset) % count;
        if (relay != node && can_relay(relays, relay)) {
            search->doublings += offset >= count && search->doublings < DOUBLINGS_MAX;
            search->offset = NK_BUG_INJECTED(only_first_relay_tried) ? 0 : offset % count;
            search->relay = relay;
            return true;
        }
    }
    return false;
}

static void start_attempt(struct gateway_relays *relays, uint32_t node, uint64_t now_us)
{
    struct gateway_links *links = relays->links;
    struct search *search = &relays->searches[node];
    uint64_t round_trip_us = nk_max_u64(gateway_link_round_trip_us(links, node),
                                        gateway_link_round_trip_us(links, search->relay));
    search->deadline_us = now_us + (links->timeouts.silent_us << search->doublings) +
                          ATTEMPT_ROUND_TRIPS * round_trip_us;
    gateway_link_open_relayed(links, node, search->relay, now_us);
}

static void record_use(struct gateway_relays *relays, uint32_t node, bool in_use)
{
    struct search *search = &relays->searches[node];
    if (search->in_use == in_use) {
        return;
    }
    search->in_use = in_use;
    relays->in_use_count = in_use ? relays->in_use_count + 1 : relays->in_use_count - 1;
    const struct gateway_link *links = relays->links->links;
    nk_log_info(&relays->links->env->log, "gateway.links",
                in_use ? "shardhost is unreachable; relaying requests"
                       : "stopped relaying requests",
                NK_LOG_TEXT("node", links[node].node_id),
                NK_LOG_TEXT("relay", links[search->relay].node_id));
}

/* Returns the time at which the current relay is abandoned if it has not responded. */
static uint64_t attempt_deadline_us(const struct gateway_relays *relays, uint32_t node)
{
    const struct gateway_links *links = relays->links;
    uint32_t number = gateway_link_relayed(node);
    if (links->links[number].verified_us == 0 || links->links[number].number != 0) {
        return relays->searches[node].deadline_us;
    }
    return links->links[number].probe_received_us + PROBE_INTERVAL_US + links->timeouts.silent_us +
           PROBE_ROUND_TRIPS * gateway_link_round_trip_us(links, number);
}

/* Sends the probe of a standby link if it is due. Probes are frequent until the first response,
 * because the relay drops them while it connects. When the direct link becomes late, one padded
 * probe checks whether the standby link can take over. */
static void probe_standby(struct gateway_relays *relays, uint32_t node, uint64_t now_us)
{
    struct gateway_links *links = relays->links;
    const struct gateway_link *relayed = &links->links[gateway_link_relayed(node)];
    uint64_t late_at_us = gateway_link_late_at_us(links, node);
    bool late = now_us >= late_at_us;
    uint64_t interval_us = links->timeouts.heartbeat_us;
    if (relayed->verified_us != 0) {
        relays->searches[node].doublings = 0;
        interval_us = PROBE_INTERVAL_US;
    }
    if (now_us >= relayed->probe_sent_us + interval_us ||
        (late && relayed->probe_sent_us < late_at_us)) {
        gateway_link_probe(links, node, late, now_us);
    }
}

void gateway_relays_check(struct gateway_relays *relays, uint32_t node, uint64_t round_trip_us,
                          uint64_t now_us, uint64_t *next_us)
{
    struct gateway_links *links = relays->links;
    struct search *search = &relays->searches[node];
    const struct gateway_link *direct = &links->links[node];
    const struct gateway_link *relayed = &links->links[gateway_link_relayed(node)];
    bool in_use = gateway_links_route(links, node) == gateway_link_relayed(node);
    record_use(relays, node, in_use);

    /* A node that has just returned must not wait for the backoff of the time when it was down. */
    enum nk_member_state state = relays->router->nodes[node].state;
    if (in_use || (state == NK_MEMBER_ALIVE && search->state == NK_MEMBER_FAILED)) {
        search->doublings = 0;
        search->deadline_us = 0;
    }
    search->state = state;
    if (in_use || !nk_list_empty(&relayed->sent) || !nk_list_empty(&relayed->unsent)) {
        return;
    }

    /* On a distant network, a late link has several more round trips until it counts as silent. The
     * standby link is probed during that time. */
    uint64_t late_at_us = gateway_link_late_at_us(links, node);
    bool on_time = direct->state == GATEWAY_LINK_RESPONSIVE && now_us < late_at_us;
    if (on_time) {
        *next_us = nk_min_u64(*next_us, late_at_us);
    }
    bool needed = !on_time || round_trip_us > NK_LAN_ROUND_TRIP_US;
    if (!needed || direct->address[0] == '\0' || nk_address_is_local(direct->address) ||
        !relays->router->may_relay) {
        *search = (struct search){.state = state};
        gateway_link_close_relayed(links, node);
        return;
    }
    bool direct_in_use = direct->state == GATEWAY_LINK_RESPONSIVE;
    uint64_t deadline_us = attempt_deadline_us(relays, node);
    bool attempt_pending = relayed->peer != 0 && !relayed->draining && now_us < deadline_us &&
                           can_relay(relays, search->relay) &&
                           (!direct_in_use || gateway_link_is_standby(links, node));
    if (attempt_pending) {
        *next_us = nk_min_u64(*next_us, deadline_us);
        if (direct_in_use) {
            probe_standby(relays, node, now_us);
        }
    } else if (direct->state != GATEWAY_LINK_CONNECTING && select_next_relay(relays, node)) {
        start_attempt(relays, node, now_us);
    } else if (direct_in_use) {
        gateway_link_close_relayed(links, node);
    }
}
