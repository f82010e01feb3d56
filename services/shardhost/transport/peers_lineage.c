/* Admits frames from only one process per store, so that a clone or a rolled-back copy of a data
 * directory cannot take part in Raft. lineage/README.md describes the protocol. */

#include "services/shardhost/transport/peers_internal.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/bus/bus.h"
#include "proto/frame.h"

/* A warning is logged if a peer process has still not been admitted after this time. */
#define ADMISSION_WARNING_MS 5000

static void track_claimant(struct peers *peers, struct peer *peer, nk_peer link,
                           const struct lineage_header *header);
static void log_claimant(const struct peers *peers, struct peer *peer, const char *reason);
static struct lineage_header unpack_lineage(const Norikv__Internal__V1__PeerFrame *frame);

bool peers_admit_frame(struct peers *peers, nk_peer link, const struct nk_frame_identity *identity,
                       const Norikv__Internal__V1__PeerFrame *frame)
{
    struct peer *peer = peers_find(peers, identity->sender.store);
    bool misaddressed = identity->receiver.store != peers->store;
    if (peer == NULL || misaddressed) {
        /* The bus cannot perform this check, because it has no list of peer stores, and because it
         * accepts frames that name no receiver. */
        nk_bus_reject(peers->bus, misaddressed ? NK_BUS_WRONG_RECEIVER : NK_BUS_UNKNOWN_STORE,
                      identity);
        return false;
    }
    if (frame->duplicate_run != 0) {
        lineage_receive_duplicate(peers->lineage, peer->store, frame->duplicate_run);
        return false;
    }
    struct lineage_header header = unpack_lineage(frame);
    struct lineage_decision decision =
        lineage_receive(peers->lineage, peer->store, &header, peers_now_ms(peers));
    peer->frame_due |= decision.respond;
    peers_schedule_flush(peers, peer);
    if (decision.newly_admitted) {
        peer->claimant = (struct claimant){0};
    }
    if (decision.outcome == LINEAGE_NOT_ADMITTED || decision.outcome == LINEAGE_SENDER_FENCED) {
        track_claimant(peers, peer, link, &header);
    }

    /* Restart the link timeout, because the time spent waiting for admission does not indicate a
     * slow or broken link. */
    if (decision.newly_admitted ||
        (decision.outcome == LINEAGE_ACCEPTED && peer->incarnation == 0)) {
        peer->alive_ms = peers_now_ms(peers);
    }
    return decision.outcome == LINEAGE_ACCEPTED;
}

/* Records a frame from a process that is not admitted. When such a process first appears, a
 * heartbeat is sent to the store's admitted process. A response proves that both processes are
 * running at the same time, and rules out that the frame was a delayed frame from an earlier
 * process. */
static void track_claimant(struct peers *peers, struct peer *peer, nk_peer link,
                           const struct lineage_header *header)
{
    struct claimant *claimant = &peer->claimant;
    peers->unadmitted_frames++;
    if (claimant->run != header->sender.run ||
        claimant->incarnation != header->sender.incarnation) {
        *claimant = (struct claimant){
            .incarnation = header->sender.incarnation,
            .run = header->sender.run,
            .since_ms = peers_now_ms(peers),
            .heartbeat = liveness_last_heartbeat(peers->liveness),
        };
        if (peers_process_is_alive(peers, peer)) {
            peers_request_heartbeat(peers, peer->store);
        }
    }
    claimant->link = link;
    if (header->fenced) {
        log_claimant(peers, peer, "its store is fenced");
    } else if (peers_now_ms(peers) - claimant->since_ms >= ADMISSION_WARNING_MS) {
        log_claimant(peers, peer, "it has not completed the admission handshake");
    }
}

void peers_reject_duplicate(struct peers *peers, struct peer *peer)
{
    struct claimant *claimant = &peer->claimant;
    if (claimant->link == 0 || claimant->run == 0 ||
        liveness_received_support(peers->liveness, peer->store).heartbeat <= claimant->heartbeat) {
        return;
    }
    log_claimant(peers, peer, "another process with the same store ID is alive");
    Norikv__Internal__V1__PeerFrame notice = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    notice.duplicate_run = claimant->run;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_PEER, &notice.base);
    (void)peers->env->net.ops->send(peers->env->net.ctx, claimant->link, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
    claimant->link = 0;
}

static void log_claimant(const struct peers *peers, struct peer *peer, const char *reason)
{
    if (peer->claimant.logged) {
        return;
    }
    peer->claimant.logged = true;
    char store[20];
    (void)snprintf(store, sizeof store, "%016" PRIx64, peer->store);
    nk_log_warn(&peers->env->log, "shardhost", "rejected peer process",
                NK_LOG_TEXT("reason", reason), NK_LOG_TEXT("store", store),
                NK_LOG_TEXT("store_address", peer->address),
                NK_LOG_NUMBER("incarnation", peer->claimant.incarnation),
                NK_LOG_NUMBER("admitted_incarnation", peer->incarnation));
}

void peers_set_lineage(struct peers *peers, struct lineage *lineage)
{
    peers->lineage = lineage;
}

uint64_t peers_take_unadmitted_frames(struct peers *peers)
{
    uint64_t count = peers->unadmitted_frames;
    peers->unadmitted_frames = 0;
    return count;
}

/* ---- Encoding ---- */

static struct history_point unpack_point(const Norikv__Internal__V1__HistoryPoint *point)
{
    if (point == NULL) {
        return (struct history_point){0};
    }
    return (struct history_point){point->incarnation, point->run, point->position};
}

static struct lineage_header unpack_lineage(const Norikv__Internal__V1__PeerFrame *frame)
{
    const Norikv__Internal__V1__PeerLineage *lineage = frame->lineage;
    if (lineage == NULL) {
        return (struct lineage_header){0};
    }
    return (struct lineage_header){
        .sender = unpack_point(lineage->sender),
        .seen = unpack_point(lineage->seen),
        .sent_ms = lineage->sent_ms,
        .echo_run = lineage->echo_run,
        .echo_ms = lineage->echo_ms,
        .fenced = lineage->fenced,
    };
}

static Norikv__Internal__V1__HistoryPoint pack_point(struct history_point point)
{
    Norikv__Internal__V1__HistoryPoint packed = NORIKV__INTERNAL__V1__HISTORY_POINT__INIT;
    packed.incarnation = point.incarnation;
    packed.run = point.run;
    packed.position = point.position;
    return packed;
}

void peers_append_lineage(struct nk_buf *frame, const struct lineage_header *header)
{
    Norikv__Internal__V1__HistoryPoint sender = pack_point(header->sender);
    Norikv__Internal__V1__HistoryPoint seen = pack_point(header->seen);
    Norikv__Internal__V1__PeerLineage lineage = NORIKV__INTERNAL__V1__PEER_LINEAGE__INIT;
    lineage.sender = &sender;
    lineage.seen = &seen;
    lineage.sent_ms = header->sent_ms;
    lineage.echo_run = header->echo_run;
    lineage.echo_ms = header->echo_ms;
    lineage.fenced = header->fenced;
    Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    part.lineage = &lineage;
    nk_frame_add(frame, &part.base);
}
