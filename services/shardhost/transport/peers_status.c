/* Provides access to the state that peers report about themselves, and to the state of the links to
 * them. */

#include "services/shardhost/transport/peers_internal.h"

/* Saturation is tracked with a counter that grows while the links are saturated, and otherwise
 * shrinks SATURATION_DECAY times as fast. The host is considered saturated from when the counter
 * reaches the limit until it returns to 0. Bursty traffic that leaves the links idle for a fifth of
 * the time is therefore never reported as saturation. */
#define SATURATION_LIMIT_US     (5 * NK_US_PER_SEC)
#define SATURATION_DECAY        4

/* The counter grows this many times more slowly for CATCH_UP_EFFECT_MS after catch-up data has
 * been sent. Snapshots and old log entries are meant to use the spare bandwidth, and transferring
 * leadership because of them would only move that traffic to the new leaders. The counter
 * shrinks at its normal rate, so only uninterrupted saturation reaches the limit. */
#define CATCH_UP_DISCOUNT       6
#define CATCH_UP_EFFECT_MS      2000

/* Failures that are further apart count as unrelated. This is twice the longest delay with which
 * Kubernetes restarts a container. */
#define FAILURE_INTERVAL_MS_MAX (600 * NK_MS_PER_SEC)

void peers_set_local_state(struct peers *peers, struct peers_state state)
{
    peers->state = state;
}

bool peers_state_of(const struct peers *peers, uint64_t store, struct peers_state *out_state)
{
    const struct peer *peer = peers_find(peers, store);
    if (peer == NULL || !peer->state_known || !peers_is_reachable(peers, store)) {
        return false;
    }
    *out_state = peer->state;
    return true;
}

uint64_t peers_penalty_changes(const struct peers *peers)
{
    return peers->penalty_changes;
}

uint32_t peers_lowest_penalty(const struct peers *peers)
{
    uint32_t lowest = UINT32_MAX;
    for (size_t i = 0; i < peers->count && lowest > 0; i++) {
        const struct peer *peer = peers->list[i];
        if (peer->state_known && peer->state.penalty < lowest &&
            peers_is_reachable(peers, peer->store)) {
            lowest = peer->state.penalty;
        }
    }
    return lowest;
}

bool peers_any_disk_restricted(const struct peers *peers)
{
    bool restricted = false;
    for (size_t i = 0; i < peers->count && !restricted; i++) {
        const struct peer *peer = peers->list[i];
        restricted = peer->state.disk_state != 0 && peers_is_reachable(peers, peer->store);
    }
    return restricted;
}

bool peers_keeps_failing(const struct peers *peers, uint64_t store, enum peers_failure failure)
{
    const struct peer *peer = peers_find(peers, store);
    if (peer == NULL || peer->failures[failure].previous_ms == 0) {
        return false;
    }
    uint64_t last_ms = peer->failures[failure].last_ms;
    uint64_t interval_ms = last_ms - peer->failures[failure].previous_ms;
    return interval_ms <= FAILURE_INTERVAL_MS_MAX &&
           peers_now_ms(peers) < last_ms + 2 * interval_ms;
}

/* ---- Links ---- */

bool peers_is_slow(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = peers_find(peers, store);
    return peer != NULL && condition_is_active(&peer->slow);
}

uint32_t peers_slow_count(const struct peers *peers)
{
    return peers->slow_count;
}

bool peers_are_on_time(const struct peers *peers)
{
    uint64_t now_ms = peers_now_ms(peers);
    for (size_t i = 0; i < peers->count; i++) {
        const struct peer *peer = peers->list[i];
        uint64_t silence_ms = now_ms - liveness_last_received_ms(peers->liveness, peer->store);
        if (peer->address[0] != '\0' &&
            2 * silence_ms > 3 * (uint64_t)peers->config->raft.heartbeat_ms) {
            return false;
        }
    }
    return true;
}

size_t peers_unreachable_count(const struct peers *peers)
{
    size_t count = 0;
    for (size_t i = 0; i < peers->count; i++) {
        const struct peer *peer = peers->list[i];
        count += peer->address[0] != '\0' && !peers_is_reachable(peers, peer->store);
    }
    return count;
}

size_t peers_available_window(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = peers_find(peers, store);
    if (peer == NULL || !peers_is_reachable(peers, store)) {
        return 0;
    }
    return peer_stream_available_window(peer->stream);
}

struct peer_stream *peers_contended_stream(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = peers_find(peers, store);
    return peer != NULL && peer_stream_is_contended(peer->stream) ? peer->stream : NULL;
}

bool peers_are_contended(const struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        if (peer_stream_is_contended(peers->list[i]->stream)) {
            return true;
        }
    }
    return false;
}

uint64_t peers_link_delay_us(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = peers_find(peers, store);
    return peer != NULL ? peer_stream_delay_us(peer->stream, nk_mono_us(&peers->env->clock)) : 0;
}

bool peers_are_congested(const struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        const struct peer *peer = peers->list[i];
        if (peer_stream_is_congested(peer->stream) && peers_is_reachable(peers, peer->store)) {
            return true;
        }
    }
    return false;
}

struct peers_network peers_measure_network(const struct peers *peers)
{
    struct peers_network network = {0};
    for (size_t i = 0; i < peers->count; i++) {
        const struct peer *peer = peers->list[i];
        if (peers_is_reachable(peers, peer->store)) {
            network.round_trip_ms = nk_max_u64(
                network.round_trip_ms, liveness_round_trip_ms(peers->liveness, peer->store));
            network.queued_bytes += peer_stream_queued_bytes(peer->stream);
        }
    }
    return network;
}

/* ---- Saturation ---- */

/* Returns whether the links to all reachable peers are saturated. A single slow peer is not
 * sufficient, because a quorum can be formed without that peer. */
static bool all_links_saturated(const struct peers *peers)
{
    bool any = false;
    for (size_t i = 0; i < peers->count; i++) {
        if (peers_is_reachable(peers, peers->list[i]->store)) {
            if (!peer_stream_is_saturated(peers->list[i]->stream)) {
                return false;
            }
            any = true;
        }
    }
    return any;
}

void peers_record_catch_up(struct peers *peers)
{
    peers->catch_up_effect_end_ms = peers_now_ms(peers) + CATCH_UP_EFFECT_MS;
}

void peers_track_saturation(struct peers *peers)
{
    uint64_t now = peers_now_ms(peers);
    uint64_t elapsed_us =
        nk_min_u64(now - peers->flushed_ms, peers->config->raft.heartbeat_ms) * NK_US_PER_MS;
    peers->flushed_ms = now;
    if (all_links_saturated(peers)) {
        elapsed_us /= now < peers->catch_up_effect_end_ms ? CATCH_UP_DISCOUNT : 1;
        peers->saturation_us = nk_min_u64(peers->saturation_us + elapsed_us, SATURATION_LIMIT_US);
    } else {
        peers->saturation_us -= nk_min_u64(peers->saturation_us, SATURATION_DECAY * elapsed_us);
    }
    peers->saturated = peers->saturation_us == SATURATION_LIMIT_US ||
                       (peers->saturated && peers->saturation_us > 0);
    condition_observe(&peers->recent_saturation, now * NK_US_PER_MS, peers->saturated);
}

enum peers_saturation peers_saturation(const struct peers *peers)
{
    return peers->saturated                                 ? PEERS_SATURATED
           : condition_is_active(&peers->recent_saturation) ? PEERS_RECENTLY_SATURATED
                                                            : PEERS_NOT_SATURATED;
}
