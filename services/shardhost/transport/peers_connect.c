/* Opens the links to peers, and replaces a link when it stops responding or the peer's address
 * changes. */

#include "services/shardhost/transport/peers_internal.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The process is considered to have been paused if it has not ticked for this many heartbeat
 * intervals. */
#define PAUSE_HEARTBEATS 3

static void use_announced_address(struct peers *peers, struct peer *peer);
static void set_address(struct peers *peers, struct peer *peer, const char *address);
static void open_link(struct peers *peers, struct peer *peer);
static void connect_link(struct peers *peers, struct peer *peer, struct peer_link *link);
static void close_express(struct peers *peers, struct peer *peer);
static void replace_unresponsive_links(struct peers *peers, struct peer *peer);
static void select_address(struct peers *peers, struct peer *peer);

void peers_connect(struct peers *peers, uint64_t store, const char *bus_address)
{
    struct peer *peer = peers_find(peers, store);
    if (peer == NULL) {
        peers->list = nk_grow(peers->list, peers->count, &peers->capacity, sizeof *peers->list);
        peer = nk_alloc_zero(1, sizeof *peer);
        peer->store = store;
        peer->stream = peer_stream_new();
        nk_list_init(&peer->unflushed);
        size_t at = peers->count++;
        for (; at > 0 && peers->list[at - 1]->store > store; at--) {
            peers->list[at] = peers->list[at - 1];
        }
        peers->list[at] = peer;
        liveness_add_peer(peers->liveness, store);
    }
    NK_ASSERT(strlen(bus_address) <= NK_ADDRESS_BYTES_MAX);
    memcpy(peer->announced_address, bus_address, strlen(bus_address) + 1);
    use_announced_address(peers, peer);
}

void peers_disconnect(struct peers *peers, uint64_t store)
{
    struct peer *peer = peers_find(peers, store);
    if (peer != NULL && peer->address[0] != '\0') {
        peer_link_close(&peer->link, &peers->env->net);
        set_address(peers, peer, "");
        peers_clear_slow_condition(peers, peer);
    }
}

/* Reconnects to the peer's announced address, unless the peer's admitted process is still alive at
 * the current address. */
static void use_announced_address(struct peers *peers, struct peer *peer)
{
    if (strcmp(peer->address, peer->announced_address) != 0 &&
        (peer->address[0] == '\0' || !peers_process_is_alive(peers, peer))) {
        set_address(peers, peer, peer->announced_address);
        open_link(peers, peer);
    }
}

static void set_address(struct peers *peers, struct peer *peer, const char *address)
{
    if (strcmp(peer->address, address) != 0) {
        memcpy(peer->address, address, strlen(address) + 1);
        close_express(peers, peer);
    }
}

static void open_link(struct peers *peers, struct peer *peer)
{
    connect_link(peers, peer, &peer->link);
    peer_stream_reconnect(peer->stream);
    peer->alive_ms = peers_now_ms(peers);

    /* A probe shows whether the new link carries large packets. */
    peer->probe_stream = 0;
}

static void connect_link(struct peers *peers, struct peer *peer, struct peer_link *link)
{
    /* TCP and CURVE need four round trips before the first frame can be sent. */
    uint64_t setup_ms = peers_link_timeout_ms(peers, peer) + 2 * peers_allowance_ms(peers, peer);
    peer_link_open(link, &peers->env->net, peer->address, peer->store, setup_ms,
                   peers_now_ms(peers));
}

static void close_express(struct peers *peers, struct peer *peer)
{
    peer_link_close(&peer->express.link, &peers->env->net);
    peer->express.waiting_since_ms = 0;
}

/* ---- Unresponsive links ---- */

void peers_check_links(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        if (peers->list[i]->address[0] != '\0') {
            use_announced_address(peers, peers->list[i]);
            replace_unresponsive_links(peers, peers->list[i]);
        }
    }
}

/* Replaces the links that have stopped responding. Each host sends over its own links, so they can
 * be broken even while the peer's frames keep arriving. */
static void replace_unresponsive_links(struct peers *peers, struct peer *peer)
{
    uint64_t now = peers_now_ms(peers);

    /* Double the timeout while the peer's frames keep arriving. The latency may simply have
     * increased, and setting up a new link would take much longer than waiting for the late
     * acknowledgment. */
    uint64_t timeout_ms =
        peers_link_timeout_ms(peers, peer) * (peers_is_reachable(peers, peer->store) ? 2 : 1);
    if (now - peer->alive_ms >= timeout_ms) {
        peers_record_acknowledgment_gap(peers, peer);
        peer->alive_ms = now;
        if (!peer_link_in_setup(&peer->link, now)) {
            select_address(peers, peer);
            open_link(peers, peer);
        }
    }
    struct express *express = &peer->express;
    bool silent = express->waiting_since_ms != 0 && now - express->waiting_since_ms >= timeout_ms;
    if (peer->incarnation != 0 &&
        (express->link.number == 0 || (silent && !peer_link_in_setup(&express->link, now)))) {
        connect_link(peers, peer, &express->link);
        express->waiting_since_ms = 0;
    }
}

/* Selects the address for an unresponsive link. If the admitted process is alive, either
 * its address has changed or a clone was announced, so both addresses are tried in turn. */
static void select_address(struct peers *peers, struct peer *peer)
{
    bool use_proven = peers_process_is_alive(peers, peer) && peer->proven_address[0] != '\0' &&
                      strcmp(peer->address, peer->proven_address) != 0;
    set_address(peers, peer, use_proven ? peer->proven_address : peer->announced_address);
}

void peers_record_acknowledgment_gap(struct peers *peers, struct peer *peer)
{
    /* Ignore late frames from a disconnected peer. Only timely frames clear the slow condition, and
     * a disconnected peer sends no more frames, so the condition would never be cleared. */
    if (peer->address[0] == '\0') {
        return;
    }
    const struct nk_config *config = peers->config;
    uint64_t gap_ms = peers_now_ms(peers) - peer->alive_ms;
    uint64_t slow_ms = config->raft.heartbeat_ms + config->raft.lease_ms / CONDITION_LEASE_SHARE +
                       peers_allowance_ms(peers, peer);
    peers->slow_count -= condition_is_active(&peer->slow);
    condition_observe_delay(&peer->slow, nk_mono_us(&peers->env->clock), gap_ms * NK_US_PER_MS,
                            slow_ms * NK_US_PER_MS);
    peers->slow_count += condition_is_active(&peer->slow);
}

void peers_clear_slow_condition(struct peers *peers, struct peer *peer)
{
    peers->slow_count -= condition_is_active(&peer->slow);
    peer->slow = (struct condition){0};
}

void peers_compensate_for_pause(struct peers *peers, uint64_t now)
{
    uint64_t paused_ms = now - peers->ticked_ms;
    peers->ticked_ms = now;
    if (paused_ms < (uint64_t)PAUSE_HEARTBEATS * peers->config->raft.heartbeat_ms) {
        return;
    }
    liveness_record_pause(peers->liveness, paused_ms, now);
    for (size_t i = 0; i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        peer->alive_ms = nk_min_u64(peer->alive_ms + paused_ms, now);
        peer->express.waiting_since_ms = 0;
    }
}
