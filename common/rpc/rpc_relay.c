/* Finds a relay for each target whose direct link does not respond. The other shardhosts are tried
 * in turn until one of them reaches the target. The relayed link is closed when the direct link
 * responds again and no request is waiting on the relayed link.
 *
 * On a high-latency network, setting up a relayed link would take seconds. The client therefore
 * keeps a standby link to each shardhost, which is connected in advance and used only for
 * occasional probes. */

#include "common/rpc/rpc_link.h"

/* The number of round trips allowed for a relay attempt, which establishes two connections in
 * sequence. */
#define ATTEMPT_ROUND_TRIPS 16

/* The attempt timeout doubles each time all relays have failed, up to this factor. The backoff
 * limits the cost of retrying a dead node, and gives enough time to reach a high-latency node whose
 * round-trip time has never been measured. */
#define BACKOFF_FACTOR_MAX  16

/* A standby link is probed at this interval, which keeps its tunnel open. It is replaced if a probe
 * takes much longer than two round trips. */
#define PROBE_INTERVAL_US   (2 * NK_US_PER_SEC)
#define PROBE_ROUND_TRIPS   4

static bool can_relay(const struct nk_rpc_target *target)
{
    return target->direct.state == NK_RPC_RESPONSIVE && !target->is_admin &&
           !nk_rpc_link_is_local(&target->direct);
}

/* Opens the relayed link through the next usable relay. Returns false if there is no such relay. */
static bool try_next_relay(struct nk_rpc_client *client, struct nk_rpc_target *target,
                           uint64_t now_us)
{
    struct nk_rpc_relay_search *search = &target->search;
    uint32_t count = (uint32_t)client->target_count;
    for (uint32_t offset = search->offset + 1; offset <= search->offset + count; offset++) {
        const struct nk_rpc_target *relay = client->targets[(target->number + offset) % count];
        if (strcmp(relay->node_id, target->node_id) == 0 || !can_relay(relay)) {
            continue;
        }
        search->doublings += offset >= count;
        search->offset = offset % count;
        search->relay = relay->number;
        uint64_t silent_us = client->timeouts.silent_us;
        uint64_t round_trip_us = nk_max_u64(nk_round_trip_get(&target->direct.round_trip),
                                            nk_round_trip_get(&relay->direct.round_trip));
        search->deadline_us =
            now_us + nk_backoff(silent_us, BACKOFF_FACTOR_MAX * silent_us, search->doublings) +
            ATTEMPT_ROUND_TRIPS * round_trip_us;
        nk_rpc_link_reset(client, &target->relayed, &relay->direct, now_us);
        return true;
    }
    return false;
}

static void record_relay_use(struct nk_rpc_client *client, struct nk_rpc_target *target,
                             bool in_use)
{
    if (target->search.in_use == in_use) {
        return;
    }
    target->search.in_use = in_use;
    client->stats.relayed_count += in_use ? 1 : UINT32_MAX;
    nk_log_info(&client->env->log, "rpc",
                !in_use            ? "stopped relaying requests"
                : target->is_admin ? "admin process is unreachable; relaying requests"
                                   : "shardhost is unreachable; relaying requests",
                NK_LOG_TEXT("node", target->node_id),
                NK_LOG_TEXT("relay", client->targets[target->search.relay]->node_id));
}

/* Returns the time at which the current relay is abandoned if it has not responded. */
static uint64_t attempt_deadline_us(const struct nk_rpc_client *client,
                                    const struct nk_rpc_target *target)
{
    const struct nk_rpc_link *relayed = &target->relayed;
    if (relayed->verified_us == 0 || relayed->frame_number != 0) {
        return target->search.deadline_us;
    }
    return relayed->probe_received_us + PROBE_INTERVAL_US + client->timeouts.silent_us +
           PROBE_ROUND_TRIPS * nk_round_trip_get(&relayed->round_trip);
}

/* Sends a probe on the standby link if one is due. Probes are sent frequently until the first
 * response arrives, because the relay drops probes while it is connecting to the target. When the
 * direct link becomes late, one padded probe is sent to check whether the client can fail over to
 * the standby link. */
static void probe_standby(struct nk_rpc_client *client, struct nk_rpc_target *target,
                          uint64_t now_us)
{
    struct nk_rpc_link *relayed = &target->relayed;
    uint64_t late_at_us = nk_rpc_link_late_at_us(client, &target->direct);
    bool late = now_us >= late_at_us;
    uint64_t interval_us = client->timeouts.heartbeat_us;
    if (relayed->verified_us != 0) {
        target->search.doublings = 0;
        interval_us = PROBE_INTERVAL_US;
    }
    if (now_us >= relayed->probe_sent_us + interval_us ||
        (late && relayed->padded_probe_us < late_at_us)) {
        nk_rpc_link_probe(client, relayed, late, now_us);
    }
}

void nk_rpc_relay_check(struct nk_rpc_client *client, struct nk_rpc_target *target, uint64_t now_us)
{
    struct nk_rpc_relay_search *search = &target->search;
    const struct nk_rpc_link *direct = &target->direct;
    struct nk_rpc_link *relayed = &target->relayed;
    bool in_use = nk_rpc_route(target) == relayed;
    record_relay_use(client, target, in_use);

    /* A node that has just recovered must not wait for the backoff that built up during its
     * outage. */
    if (in_use || (target->state == NK_MEMBER_ALIVE && search->state == NK_MEMBER_FAILED)) {
        search->doublings = 0;
        search->deadline_us = 0;
    }
    search->state = target->state;
    if (in_use || !nk_list_empty(&relayed->sent) || !nk_list_empty(&relayed->queued) ||
        relayed->backlog.is_active) {
        return;
    }

    /* On a high-latency network, several round trips pass between the time that a link becomes late
     * and the time that it times out. The standby link is probed during this interval. Admin
     * processes do not respond to probes. */
    uint64_t late_at_us = nk_rpc_link_late_at_us(client, direct);
    bool direct_in_use = direct->state == NK_RPC_RESPONSIVE;
    bool on_time = direct_in_use && now_us < late_at_us;
    if (on_time) {
        client->next_check_us = nk_min_u64(client->next_check_us, late_at_us);
    }
    bool needed = target->is_admin ? !direct_in_use : !on_time || client->keeps_standby_links;
    if (!needed || direct->next_hop == NULL || nk_rpc_link_is_local(direct)) {
        *search = (struct nk_rpc_relay_search){.state = target->state};
        if (relayed->next_hop != NULL) {
            nk_rpc_link_reset(client, relayed, NULL, now_us);
        }
        return;
    }
    uint64_t deadline_us = attempt_deadline_us(client, target);
    bool attempt_pending = relayed->peer != 0 && !relayed->draining && now_us < deadline_us &&
                           can_relay(client->targets[search->relay]) &&
                           (!direct_in_use || nk_rpc_link_is_standby(relayed));
    if (attempt_pending) {
        client->next_check_us = nk_min_u64(client->next_check_us, deadline_us);
        if (direct_in_use) {
            probe_standby(client, target, now_us);
        }
    } else if (direct->state != NK_RPC_CONNECTING && !try_next_relay(client, target, now_us) &&
               direct_in_use) {
        nk_rpc_link_reset(client, relayed, NULL, now_us);
    }
}
