/* Queues messages for peers, and sends them as frames at the end of the event loop iteration. */

#include "services/shardhost/transport/peers_internal.h"

#include "proto/frame.h"

/* A queue that reaches this size is discarded, and its messages are treated as lost. */
#define QUEUE_BYTES_MAX NK_FRAME_BYTES_MAX

static void limit_queue(struct peers *peers, struct peer *peer);
static void send_heartbeat(struct peers *peers, struct peer *peer,
                           const struct liveness_heartbeat *from, bool express);
static void send_heartbeat_reply(struct peers *peers, struct peer *peer,
                                 const struct liveness_heartbeat_reply *from);
static void flush_stream(struct peers *peers, struct peer *peer);
static void flush_express(struct peers *peers, struct peer *peer);
static void send_express(struct peers *peers, struct peer *peer, nk_peer link,
                         Norikv__Internal__V1__PeerMessage *message);
static void seal_frame(struct peers *peers, struct peer *peer, const struct liveness_header *header,
                       Norikv__Internal__V1__PeerFrame *part);
static bool transmit(struct peers *peers, nk_peer link, struct nk_buf *frame);

void peers_send(struct peers *peers, uint32_t shard, const struct raft_message *message,
                struct peers_time time)
{
    struct peer *peer = peers_find(peers, message->to_store);
    if (peer == NULL) {
        return;
    }
    limit_queue(peers, peer);
    peers_schedule_flush(peers, peer);
    peer_stream_add_group(peer->stream, raft_codec_encode(&peers->codec, shard, message, time));
}

void peers_send_membership(struct peers *peers, uint64_t store,
                           const Norikv__Internal__V1__MembershipMessage *message)
{
    struct peer *peer = peers_find(peers, store);
    if (peer != NULL) {
        Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
        packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_MEMBERSHIP;
        packed.membership = (Norikv__Internal__V1__MembershipMessage *)message;
        peers_queue_message(peers, peer, &packed);
    }
}

void peers_broadcast_membership(struct peers *peers,
                                const Norikv__Internal__V1__MembershipMessage *message)
{
    for (size_t i = 0; i < peers->count; i++) {
        if (peers_is_reachable(peers, peers->list[i]->store)) {
            peers_send_membership(peers, peers->list[i]->store, message);
        }
    }
}

void peers_send_digest(struct peers *peers, uint64_t store,
                       const Norikv__Internal__V1__PeerDigest *message)
{
    struct peer *peer = peers_find(peers, store);
    if (peer != NULL) {
        Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
        packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_DIGEST;
        packed.digest = (Norikv__Internal__V1__PeerDigest *)message;
        peers_queue_message(peers, peer, &packed);
    }
}

void peers_queue_message(struct peers *peers, struct peer *peer,
                         Norikv__Internal__V1__PeerMessage *message)
{
    limit_queue(peers, peer);
    peers_schedule_flush(peers, peer);
    peer_stream_add(peer->stream, message);
}

/* Sends or discards a long queue, so that another message can be added. */
static void limit_queue(struct peers *peers, struct peer *peer)
{
    if (peer_stream_queued_bytes(peer->stream) >= NK_FRAME_BYTES_MAX / 2) {
        flush_stream(peers, peer);
    }
    if (peer_stream_queued_bytes(peer->stream) >= QUEUE_BYTES_MAX) {
        /* Skipping a frame number makes the peer detect the loss. */
        struct liveness_header skipped;
        (void)liveness_send(peers->liveness, peer->store, &skipped);
        peer_stream_discard_queue(peer->stream);
    }
}

/* ---- Heartbeats ---- */

void peers_queue_liveness(struct peers *peers, const struct liveness_message *message)
{
    struct peer *peer = peers_find(peers, message->store);
    struct express *express = &peer->express;
    switch (message->type) {
    case LIVENESS_MESSAGE_EMPTY:
        peer->frame_due = true;
        peers_schedule_flush(peers, peer);
        break;
    case LIVENESS_MESSAGE_HEARTBEAT:
        send_heartbeat(peers, peer, &message->u.heartbeat, false);

        /* Send a frame even if the window is full, because the number of an empty frame still lets
         * the peer detect a loss. */
        peer->frame_due = true;
        express->replies_late =
            liveness_received_support(peers->liveness, peer->store).ordered_heartbeat <
            express->heartbeat.number;
        express->heartbeat = message->u.heartbeat;
        express->heartbeat_queued = true;
        break;
    case LIVENESS_MESSAGE_HEARTBEAT_REPLY:
        send_heartbeat_reply(peers, peer, &message->u.reply);
        break;
    }
}

static Norikv__Internal__V1__PeerState pack_state(const struct peers *peers)
{
    Norikv__Internal__V1__PeerState state = NORIKV__INTERNAL__V1__PEER_STATE__INIT;
    state.disk_state = peers->state.disk_state;
    state.penalty = peers->state.penalty;
    state.sync_us = peers->state.sync_us;
    state.replica_capacity_bytes = peers->state.replica_capacity_bytes;
    state.registry_recovery = peers->state.registry.recovery;
    state.registry_index = peers->state.registry.index;
    state.leader_count = peers->state.leader_count;
    state.log_responsive = peers->state.log_responsive;
    state.rebuild_requested = peers->state.rebuild_requested;
    state.rebuild_store = peers->state.rebuild_store;
    state.copy_space_bytes = peers->state.copy_space_bytes;
    state.disk_reclaiming = peers->state.disk_reclaiming;
    state.missing_replica_bytes = peers->state.missing_replica_bytes;
    state.unplaced_bytes = peers->state.unplaced_bytes;
    state.repair_space_bytes = peers->state.repair_space_bytes;
    state.spare_bytes = peers->state.spare_bytes;
    state.capacity_bytes = peers->state.capacity_bytes;
    state.used_bytes = peers->state.used_bytes;
    state.replica_count = peers->state.replica_count;
    state.margin_bytes = peers->state.margin.bytes;
    state.margin_spare_bytes = peers->state.margin.spare_bytes;
    state.largest_tenant_bytes = peers->state.margin.largest_tenant_bytes;
    state.native_bytes = peers->state.margin.native_bytes;
    state.margin_is_used = peers->state.margin.is_used;
    return state;
}

/* Records `state` as sent, and returns whether the peer needs it. An unchanged state is sent only
 * once per stream, because the loss of a frame ends the stream. */
static bool record_sent_state(struct peers *peers, struct peer *peer,
                              const Norikv__Internal__V1__PeerState *state)
{
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    nk_buf_clear(&peers->packed_state);
    nk_pack(&state->base, &peers->packed_state);
    struct nk_bytes packed = nk_buf_bytes(&peers->packed_state);
    if (stream == peer->sent_state_stream &&
        nk_bytes_equal(packed, nk_buf_bytes(&peer->sent_state))) {
        return false;
    }
    peer->sent_state_stream = stream;
    nk_buf_clear(&peer->sent_state);
    nk_buf_append(&peer->sent_state, packed);
    return true;
}

/* Queues a heartbeat in the stream, or sends a copy of it over the express link. */
static void send_heartbeat(struct peers *peers, struct peer *peer,
                           const struct liveness_heartbeat *from, bool express)
{
    Norikv__Internal__V1__PeerHeartbeat heartbeat = NORIKV__INTERNAL__V1__PEER_HEARTBEAT__INIT;
    heartbeat.number = from->number;
    heartbeat.sent_ms = from->sent_ms;
    heartbeat.receives_from_peer = from->receives_from_peer;
    Norikv__Internal__V1__PeerState state = pack_state(peers);
    if (!express && record_sent_state(peers, peer, &state)) {
        heartbeat.state = &state;
    }
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT;
    packed.heartbeat = &heartbeat;
    if (express) {
        send_express(peers, peer, peer->express.link.number, &packed);
    } else {
        peers_queue_message(peers, peer, &packed);
    }
}

static void send_heartbeat_reply(struct peers *peers, struct peer *peer,
                                 const struct liveness_heartbeat_reply *from)
{
    Norikv__Internal__V1__PeerHeartbeatReply reply =
        NORIKV__INTERNAL__V1__PEER_HEARTBEAT_REPLY__INIT;
    reply.number = from->number;
    reply.sent_ms = from->sent_ms;
    reply.epoch = from->epoch;
    reply.support_duration_ms = from->support_duration_ms;
    reply.lapse_ms = from->lapse_ms;
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT_REPLY;
    packed.heartbeat_reply = &reply;
    if (from->express) {
        send_express(peers, peer, peers->frame_link, &packed);
    } else {
        peers_queue_message(peers, peer, &packed);
    }
}

/* ---- Frames ---- */

void peers_flush(struct peers *peers)
{
    NK_LIST_FOR_EACH_SAFE (struct peer, peer, &peers->unflushed, unflushed) {
        flush_express(peers, peer);
        flush_stream(peers, peer);
        if (peer->blocked_frame.size == 0 && peer_stream_queued_bytes(peer->stream) == 0) {
            nk_list_remove(&peer->unflushed);
        }
    }
    peers_track_saturation(peers);
}

/* Sends as much of the queue as the window allows, and at least one frame if one is due. */
static void flush_stream(struct peers *peers, struct peer *peer)
{
    if (peer->blocked_frame.size > 0 && !transmit(peers, peer->link.number, &peer->blocked_frame)) {
        return;
    }
    nk_buf_deinit(&peer->blocked_frame);
    while (peer_stream_take(peer->stream, &peers->outgoing) || peer->frame_due ||
           peer->acknowledgment_due) {
        peer->frame_due = false;
        peer->acknowledgment_due = false;
        Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
        struct liveness_header header;
        if (liveness_send(peers->liveness, peer->store, &header)) {
            part.acknowledge = peer_stream_track(peer->stream, header.number, peers->outgoing.size,
                                                 nk_mono_us(&peers->env->clock));
            if (peers->large_frame_bytes != 0 && peers->outgoing.size >= peers->large_frame_bytes) {
                peer->large_frame_us = nk_mono_us(&peers->env->clock);
                peer->large_frame_stream = liveness_stream(peers->liveness, peer->store);
            }
        } else {
            /* The incarnation of the peer is unknown, so only the header may be sent. */
            nk_buf_clear(&peers->outgoing);
        }
        seal_frame(peers, peer, &header, &part);
        if (!transmit(peers, peer->link.number, &peers->outgoing)) {
            nk_buf_append(&peer->blocked_frame, nk_buf_bytes(&peers->outgoing));
            nk_buf_clear(&peers->outgoing);
            return;
        }
    }
}

/* Sends a copy of a new heartbeat, or an acknowledgment, over the express link if the ordered
 * stream might delay it.
 *
 * The express link is not used until the main link has been shown to carry large frames. Otherwise,
 * heartbeats would prevent followers from electing a new leader even though the leaders on this
 * host cannot replicate entries to them. */
static void flush_express(struct peers *peers, struct peer *peer)
{
    struct express *express = &peer->express;
    bool heartbeat_queued = express->heartbeat_queued;
    express->heartbeat_queued = false;
    if (!peer_stream_carries_data(peer->stream)) {
        return;
    }
    bool backlog = peer_stream_has_backlog(peer->stream);
    bool established = express->link.established;
    if (heartbeat_queued && (backlog || express->replies_late || !established)) {
        send_heartbeat(peers, peer, &express->heartbeat, true);
        if (express->waiting_since_ms == 0) {
            express->waiting_since_ms = peers_now_ms(peers);
        }
    } else if (peer->acknowledgment_due && backlog && established) {
        send_express(peers, peer, express->link.number, NULL);
    }
}

/* Sends a frame outside the stream. Without a message, it serves as an acknowledgment. */
static void send_express(struct peers *peers, struct peer *peer, nk_peer link,
                         Norikv__Internal__V1__PeerMessage *message)
{
    Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    part.express = true;
    part.messages = &message;
    part.n_messages = message != NULL;
    struct liveness_header header = liveness_express_header(peers->liveness, peer->store);
    seal_frame(peers, peer, &header, &part);
    if (!transmit(peers, link, &peers->outgoing)) {
        nk_buf_clear(&peers->outgoing);
    }
}

/* Completes peers->outgoing with a header. */
static void seal_frame(struct peers *peers, struct peer *peer, const struct liveness_header *header,
                       Norikv__Internal__V1__PeerFrame *part)
{
    struct nk_buf *frame = &peers->outgoing;
    part->from_incarnation = header->from_incarnation;
    part->to_incarnation = header->to_incarnation;
    part->stream = header->stream;
    part->number = header->number;
    part->received = header->received;

    /* A fenced store sends only its lineage header. */
    struct lineage_header lineage = lineage_send(peers->lineage, peer->store, peers_now_ms(peers));
    if (lineage.fenced) {
        nk_buf_clear(frame);
        part->n_messages = 0;
    }
    peers_append_lineage(frame, &lineage);
    nk_frame_add(frame, &part->base);
    nk_frame_seal(frame, NK_FRAME_PEER);
}

/* Sends a frame and empties its buffer. Returns false, and keeps the frame, if the transport's
 * buffer is full. After any other failure, the frame is treated as lost. */
static bool transmit(struct peers *peers, nk_peer link, struct nk_buf *frame)
{
    const struct nk_net *net = &peers->env->net;
    enum nk_err err = net->ops->send(net->ctx, link, nk_buf_bytes(frame));
    if (err == NK_BUSY) {
        return false;
    }
    peers->sent_bytes += err == NK_OK ? frame->size : 0;
    nk_buf_recycle(frame);
    return true;
}

uint64_t peers_sent_bytes(const struct peers *peers)
{
    return peers->sent_bytes;
}
