/* Heartbeats, and the support that they establish between nodes.
 *
 *   A   sends a heartbeat                             lease expires
 *       |------------------ lease_ms ----------------->|
 *   B        receives it                                     support may end
 *            |--------------------- support_ms -------------->|
 *
 * A measures its lease from the time it sent the heartbeat, and B measures its support from the
 * time the heartbeat arrived. The lease therefore expires first regardless of the network delay,
 * provided that A's clock is at most 10% slower than B's.
 *
 * An epoch identifies one uninterrupted period of support. Its upper 32 bits are the incarnation of
 * the supporting node, and its lower 32 bits are a counter. A leader records the epoch in which a
 * replica started to follow it. A later heartbeat reply with the same epoch proves that the replica
 * has followed it ever since. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

/* The sampling period of the round-trip time estimate. The estimate reflects an increase in latency
 * within two periods. */
#define ROUND_TRIP_PERIOD_MS 1000

/* The maximum time that is added to timeouts for network latency. The limit ensures that a failed
 * peer is detected within a bounded time. */
#define ALLOWANCE_MAX_MS     4000

/* A backoff extends the support to at most this multiple of its configured duration. A longer
 * pause is an outage, which the elections were right to work around. */
#define BACKOFF_FACTOR_MAX   4

static uint32_t lapse_ms(const struct liveness *liveness);
static void extend_support(struct liveness *liveness, struct liveness_peer *peer);
static uint64_t lease_end_ms(const struct liveness *liveness,
                             const struct liveness_heartbeat_reply *reply);

/* ---- Support for a peer ---- */

uint64_t liveness_epoch_first(const struct liveness *liveness)
{
    /* Including the incarnation ensures that a restart begins a new epoch. */
    return liveness->options.incarnation << 32;
}

uint64_t liveness_give_support(struct liveness *liveness, uint64_t store, uint64_t now_ms)
{
    NK_ASSERT(now_ms >= liveness->now_ms);
    liveness->now_ms = now_ms;
    struct liveness_peer *to = liveness_peer(liveness, store);
    if (!to->given) {
        extend_support(liveness, to);
    }
    return to->given_epoch;
}

/* Starts or renews the backoff if a pause of this node or of the peer exceeded the configured
 * timeout, which proves that the timeout was too short (P11). A pause that only the current backoff
 * has bridged counts as well, because the elections would otherwise resume whenever the backoff
 * ends. The backoff applies to all peers, because pauses rarely affect only one machine. See Dadgar
 * et al., "Lifeguard: Local Health Awareness for More Accurate Failure Detection" (2018). */
static void back_off_after_pause(struct liveness *liveness, const struct liveness_peer *peer,
                                 uint64_t pause_ms)
{
    uint64_t support_ms = liveness->options.support_ms;
    uint64_t limit_ms = BACKOFF_FACTOR_MAX * support_ms;
    pause_ms -= nk_min_u64(pause_ms, liveness_allowance_ms(liveness, peer->store));
    if (peer->heartbeat_sent_ms != 0 && pause_ms >= support_ms && pause_ms < limit_ms) {
        liveness->backoff_ms = nk_max_u64(liveness_backoff_ms(liveness),
                                          nk_min_u64(2 * pause_ms, limit_ms) - support_ms);
        liveness->backoff_until_ms = liveness->now_ms + NK_CALM_PERIOD_MS;
    }
}

/* Returns the deadline of a support that starts now. */
static uint64_t fresh_support_end_ms(const struct liveness *liveness,
                                     const struct liveness_peer *peer)
{
    return liveness->now_ms + liveness->options.support_ms +
           liveness_allowance_ms(liveness, peer->store);
}

void liveness_record_pause(struct liveness *liveness, uint64_t paused_ms, uint64_t now_ms)
{
    NK_ASSERT(now_ms >= liveness->now_ms);
    liveness->now_ms = now_ms;

    /* A node has no evidence about its peers for the time in which it did not run (P12). One
     * heartbeat interval of each pause still counts, so that a node that is paused between all of
     * its ticks eventually detects a crash. */
    uint64_t excused_ms = paused_ms - nk_min_u64(paused_ms, liveness->options.heartbeat_ms);
    for (size_t i = 0; i < liveness->peer_count; i++) {
        struct liveness_peer *peer = &liveness->peers[i];
        back_off_after_pause(liveness, peer, paused_ms);
        peer->given_until_ms =
            nk_min_u64(peer->given_until_ms + excused_ms, fresh_support_end_ms(liveness, peer));
    }
}

void liveness_receive_heartbeat(struct liveness *liveness, uint64_t store,
                                const struct liveness_heartbeat *heartbeat, uint64_t now_ms,
                                struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);
    struct liveness_peer *from = liveness_peer(liveness, store);

    /* A stream omits no heartbeat, so a gap between the send times is a pause of the peer. The
     * arrival times would also count packet loss as a pause, and the backoff would then prevent the
     * replacement of leaders that cannot replicate (P11). */
    if (!heartbeat->express && heartbeat->sent_ms > from->heartbeat_sent_ms) {
        back_off_after_pause(liveness, from, heartbeat->sent_ms - from->heartbeat_sent_ms);
        from->heartbeat_sent_ms = heartbeat->sent_ms;
    }

    /* Ignore heartbeats from a peer that does not receive this node's frames. Otherwise, a leader
     * that can send but not receive would be supported forever. */
    if (heartbeat->receives_from_peer) {
        extend_support(liveness, from);

        /* Local leaders that are no longer supported by a quorum must resign before the reply is
         * sent, because followers treat the reply as proof that their leader has not been
         * replaced. */
        liveness_check_received_support(liveness);
        liveness_queue(liveness, LIVENESS_MESSAGE_HEARTBEAT_REPLY, from)->u.reply =
            (struct liveness_heartbeat_reply){
                .number = heartbeat->number,
                .sent_ms = heartbeat->sent_ms,
                .epoch = from->given_epoch,
                .support_duration_ms = liveness->options.support_ms,
                .lapse_ms = lapse_ms(liveness),
                .express = heartbeat->express,
            };
        uint64_t due_ms = liveness->heartbeats_due_ms;
        if (due_ms > now_ms && due_ms - now_ms <= liveness->options.heartbeat_ms / 2) {
            /* Send this node's heartbeats early, so that the nodes synchronize and an idle node
             * wakes up only once for all peers. A deadline that has already passed is left
             * unchanged, because it is used to measure event loop lag. */
            liveness->heartbeats_due_ms = now_ms;
        }
    }
    liveness_end(liveness, out_ready);
}

/* Returns the time since the oldest lease expired, considering only the peers whose support is
 * active. Every established leader on this node is supported by a quorum of those peers, so no
 * other leader can have been elected before that lease expired. The result is increased by one
 * ninth, because the peer subtracts it from its own clock, which may run at a different rate. */
static uint32_t lapse_ms(const struct liveness *liveness)
{
    uint64_t oldest_ms = liveness->now_ms;
    for (size_t i = 0; i < liveness->peer_count; i++) {
        const struct liveness_support *support = &liveness->peers[i].support;
        oldest_ms = support->active ? nk_min_u64(oldest_ms, support->until_ms) : oldest_ms;
    }
    return (uint32_t)nk_min_u64(((liveness->now_ms - oldest_ms) * 10 + 8) / 9, UINT32_MAX);
}

/* Extends this node's support for the peer. The support does not end automatically at the deadline,
 * but only when liveness_tick finds that the deadline has passed.
 *
 * The deadline includes the allowance, and liveness_tick adds the backoff. Heartbeat replies do not
 * report this extra time, so no lease depends on it, and a restarted node only has to wait for
 * support_ms before it votes. */
static void extend_support(struct liveness *liveness, struct liveness_peer *peer)
{
    peer->given = true;
    peer->given_until_ms = fresh_support_end_ms(liveness, peer);
}

void liveness_support_end(struct liveness *liveness, struct liveness_peer *peer)
{
    if (peer->given) {
        peer->given = false;

        /* Advance the epoch, because local followers may vote for another leader before this node
         * supports the peer again. */
        peer->given_epoch++;
        liveness_report(liveness, LIVENESS_SUPPORT_GIVEN_ENDED, peer);
    }
}

/* ---- Support from a peer ---- */

void liveness_heartbeat_send(struct liveness *liveness, struct liveness_peer *peer)
{
    if (peer->incarnation == 0) {
        /* Until the peer's incarnation is known, frames have no body. */
        (void)liveness_queue(liveness, LIVENESS_MESSAGE_EMPTY, peer);
        return;
    }
    if (peer->heartbeat == peer->support.heartbeat) {
        peer->unacknowledged_since_ms = liveness->now_ms;
    }
    peer->heartbeat = ++liveness->heartbeat;
    peer->heartbeat_requested = false;
    liveness_queue(liveness, LIVENESS_MESSAGE_HEARTBEAT, peer)->u.heartbeat =
        (struct liveness_heartbeat){
            .number = peer->heartbeat,
            .sent_ms = liveness->now_ms,
            .receives_from_peer = liveness_is_receiving(liveness, peer->store, liveness->now_ms),
        };
}

static void renew_support(struct liveness *liveness, struct liveness_peer *from,
                          const struct liveness_heartbeat_reply *reply)
{
    uint64_t now_ms = liveness->now_ms;
    struct liveness_support *support = &from->support;
    if (support->active && reply->epoch != support->epoch) {
        support->active = false;
        liveness_report(liveness, LIVENESS_SUPPORT_RECEIVED_ENDED, from);
    }
    support->epoch = reply->epoch;
    support->heartbeat = reply->number;
    from->unacknowledged_since_ms = reply->sent_ms;
    support->until_ms = lease_end_ms(liveness, reply);
    support->active = support->active || now_ms < liveness_active_until_ms(from);
    nk_round_trip_add(&from->round_trip_ms, now_ms - reply->sent_ms, now_ms, ROUND_TRIP_PERIOD_MS);
    if (from->heartbeat_requested && reply->number == from->heartbeat) {
        liveness_heartbeat_send(liveness, from);
    }
}

void liveness_receive_heartbeat_reply(struct liveness *liveness, uint64_t store,
                                      const struct liveness_heartbeat_reply *reply, uint64_t now_ms,
                                      struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);
    struct liveness_peer *from = liveness_peer(liveness, store);
    struct liveness_support *support = &from->support;
    bool plausible = reply->number <= from->heartbeat && reply->sent_ms <= now_ms;
    if (plausible && reply->number > support->heartbeat) {
        renew_support(liveness, from, reply);
    }

    /* An express reply cannot be used for follower reads, because it may have overtaken the appends
     * that carry the commit index. */
    if (plausible && !reply->express && reply->number > support->ordered_heartbeat) {
        support->ordered_heartbeat = reply->number;
        support->fresh_ms = reply->sent_ms - nk_min_u64(reply->sent_ms, reply->lapse_ms);
    }
    liveness_end(liveness, out_ready);
}

/* Returns the expiration time of the lease that a heartbeat reply grants. The lease starts when the
 * heartbeat was sent. It is limited to 90% of the support duration in the reply, because the peer
 * may have different settings during a configuration change. */
static uint64_t lease_end_ms(const struct liveness *liveness,
                             const struct liveness_heartbeat_reply *reply)
{
    uint64_t support_duration_ms = (uint64_t)reply->support_duration_ms * 9 / 10;
    uint64_t from_ms = NK_BUG_INJECTED(lease_starts_at_reply) ? liveness->now_ms : reply->sent_ms;
    return from_ms + nk_min_u64(liveness->options.lease_ms, support_duration_ms);
}

uint64_t liveness_active_until_ms(const struct liveness_peer *peer)
{
    return peer->given ? UINT64_MAX : peer->support.until_ms;
}

void liveness_check_received_support(struct liveness *liveness)
{
    for (size_t i = 0; i < liveness->peer_count; i++) {
        struct liveness_peer *peer = &liveness->peers[i];
        if (peer->support.active && liveness->now_ms >= liveness_active_until_ms(peer)) {
            peer->support.active = false;
            liveness_report(liveness, LIVENESS_SUPPORT_RECEIVED_ENDED, peer);
        }
    }
}

uint64_t liveness_round_trip_ms(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? 0 : nk_round_trip_get(&peer->round_trip_ms);
}

uint64_t liveness_allowance_ms(const struct liveness *liveness, uint64_t store)
{
    return nk_min_u64(2 * liveness_round_trip_ms(liveness, store), ALLOWANCE_MAX_MS);
}

uint64_t liveness_backoff_ms(const struct liveness *liveness)
{
    return liveness->now_ms < liveness->backoff_until_ms ? liveness->backoff_ms : 0;
}

bool liveness_is_receiving(const struct liveness *liveness, uint64_t store, uint64_t now_ms)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    uint64_t timeout_ms = liveness->options.lease_ms + liveness_allowance_ms(liveness, store) +
                          liveness_backoff_ms(liveness);
    return peer != NULL && now_ms - peer->last_received_ms < timeout_ms;
}

struct liveness_support liveness_received_support(const struct liveness *liveness, uint64_t store)
{
    const struct liveness_peer *peer = liveness_find(liveness, store);
    return peer == NULL ? (struct liveness_support){0} : peer->support;
}

/* ---- Confirming linearizable reads ---- */

uint64_t liveness_last_heartbeat(const struct liveness *liveness)
{
    return liveness->heartbeat;
}

uint64_t liveness_reply_delay_ms(const struct liveness *liveness, uint64_t store, uint64_t now_ms)
{
    const struct liveness_peer *peer = liveness_peer(liveness, store);
    uint64_t waited_ms =
        peer->heartbeat > peer->support.heartbeat ? now_ms - peer->unacknowledged_since_ms : 0;

    /* A busy peer often replies a few milliseconds late. If reads then turned to another peer, they
     * would keep two heartbeats in flight, and each would serve half as many reads. */
    waited_ms -= nk_min_u64(waited_ms, liveness->options.heartbeat_ms / 10);
    return nk_max_u64(nk_round_trip_get(&peer->round_trip_ms), waited_ms);
}

void liveness_request_heartbeat(struct liveness *liveness, uint64_t store, uint64_t now_ms,
                                struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);
    struct liveness_peer *to = liveness_peer(liveness, store);
    if (to->incarnation == 0 || to->heartbeat > to->support.heartbeat) {
        to->heartbeat_requested = true;
    } else {
        liveness_heartbeat_send(liveness, to);
    }
    liveness_end(liveness, out_ready);
}
