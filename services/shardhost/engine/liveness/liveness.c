/* Construction and timers. See node.h for an overview of the files. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* Returns the earliest time at which replicas may vote. A restarted node does not know which
 * leaders it supported before the restart, so it waits until all leases that could depend on its
 * support have expired. The wait takes the settings of the previous run into account, because the
 * leases were granted with those settings. */
static uint64_t votes_from_ms(const struct liveness_options *options, uint64_t now_ms)
{
    if (options->support_ms_last == 0) {
        return now_ms;
    }
    return now_ms + (options->support_ms > options->support_ms_last ? options->support_ms
                                                                    : options->support_ms_last);
}

void liveness_open(const struct liveness_options *options, uint64_t now_ms,
                   struct liveness **out_liveness)
{
    NK_ASSERT(options->store != 0);
    NK_ASSERT(options->incarnation > 0);
    NK_ASSERT(options->incarnation < LIVENESS_INCARNATION_LIMIT);
    NK_ASSERT(options->heartbeat_ms > 0);
    NK_ASSERT((uint64_t)options->heartbeat_ms * 3 <= options->lease_ms);
    NK_ASSERT((uint64_t)options->lease_ms * 10 <= (uint64_t)options->support_ms * 9);
    struct liveness *liveness = nk_alloc_zero(1, sizeof *liveness);
    liveness->options = *options;
    liveness->now_ms = now_ms;
    liveness->votes_from_ms = votes_from_ms(options, now_ms);
    liveness->heartbeats_due_ms = now_ms;
    *out_liveness = liveness;
}

void liveness_close(struct liveness **liveness)
{
    if (liveness == NULL || *liveness == NULL) {
        return;
    }
    nk_free((*liveness)->peers);
    nk_free((*liveness)->events);
    nk_free((*liveness)->messages);
    nk_free(*liveness);
    *liveness = NULL;
}

void liveness_add_peer(struct liveness *liveness, uint64_t store)
{
    NK_ASSERT(store != 0);
    NK_ASSERT(store != liveness->options.store);
    NK_ASSERT(liveness_find(liveness, store) == NULL);
    liveness->peers = nk_grow(liveness->peers, liveness->peer_count, &liveness->peer_capacity,
                              sizeof *liveness->peers);

    /* Keep the peers sorted by store ID for liveness_find. */
    size_t at = liveness->peer_count++;
    for (; at > 0 && liveness->peers[at - 1].store > store; at--) {
        liveness->peers[at] = liveness->peers[at - 1];
    }
    liveness->peers[at] = (struct liveness_peer){
        .store = store,
        .last_received_ms = liveness->now_ms,
        .given_epoch = liveness_epoch_first(liveness),
    };
    liveness->heartbeats_due_ms = liveness->now_ms;
}

/* Returns when the support for the peer expires. The backoff is added here so that it also extends
 * the support that is already running. */
static uint64_t support_deadline_ms(const struct liveness *liveness,
                                    const struct liveness_peer *peer)
{
    return peer->given_until_ms + liveness_backoff_ms(liveness);
}

void liveness_tick(struct liveness *liveness, uint64_t now_ms, bool frames_pending,
                   struct liveness_ready *out_ready)
{
    liveness_begin(liveness, now_ms);

    /* Unprocessed frames may include a heartbeat that extends the support, so postpone the expiry
     * while there is a backlog. */
    uint64_t grace_ms = frames_pending ? liveness->options.support_ms : 0;
    for (size_t i = 0; i < liveness->peer_count; i++) {
        if (now_ms >= support_deadline_ms(liveness, &liveness->peers[i]) + grace_ms) {
            liveness_support_end(liveness, &liveness->peers[i]);
        }
    }
    liveness_check_received_support(liveness);
    if (now_ms >= liveness->heartbeats_due_ms) {
        liveness->heartbeats_due_ms = now_ms + liveness->options.heartbeat_ms;
        for (size_t i = 0; i < liveness->peer_count; i++) {
            liveness_heartbeat_send(liveness, &liveness->peers[i]);
        }
    }
    liveness_end(liveness, out_ready);
}

uint64_t liveness_next_tick_ms(const struct liveness *liveness)
{
    uint64_t next_ms = liveness->heartbeats_due_ms;
    for (size_t i = 0; i < liveness->peer_count; i++) {
        const struct liveness_peer *peer = &liveness->peers[i];
        if (peer->given) {
            next_ms = nk_min_u64(next_ms, support_deadline_ms(liveness, peer));
        }
        if (peer->support.active) {
            next_ms = nk_min_u64(next_ms, liveness_active_until_ms(peer));
        }
    }
    return next_ms;
}

uint64_t liveness_votes_from_ms(const struct liveness *liveness)
{
    return liveness->votes_from_ms;
}

/* Appends the state of the support that is given to or received from a peer. The epoch is formatted
 * as "incarnation.counter". */
static void describe_support(struct nk_text *out, const char *name, bool active, uint64_t epoch,
                             uint64_t until_ms)
{
    nk_text_printf(out, " %s=%s epoch=%" PRIu64 ".%" PRIu32, name, active ? "yes" : "no",
                   epoch >> 32, (uint32_t)epoch);
    if (active) {
        nk_text_printf(out, " until=%" PRIu64, until_ms);
    }
}

void liveness_describe(const struct liveness *liveness, uint64_t store, struct nk_text *out)
{
    const struct liveness_peer *peer = liveness_peer(liveness, store);
    nk_text_printf(out,
                   "incarnation=%" PRIu64 " stream=%" PRIu64 " sent=%" PRIu64 " received=%" PRIu64,
                   peer->incarnation, peer->stream, peer->sent, peer->received);
    describe_support(out, "support-given", peer->given, peer->given_epoch, peer->given_until_ms);
    describe_support(out, "support-received", peer->support.active, peer->support.epoch,
                     peer->support.until_ms);
}
