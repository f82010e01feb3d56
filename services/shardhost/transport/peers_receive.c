/* Turns received frames and liveness timeouts into the events that peers_next returns. */

#include "services/shardhost/transport/peers_internal.h"

#include "common/base/assert.h"
#include "proto/binary.h"
#include "proto/frame.h"

static Norikv__Internal__V1__PeerFrame *unpack_frame(struct peers *peers, struct nk_bytes bytes);
static bool accept_header(struct peers *peers, struct peer *peer,
                          const Norikv__Internal__V1__PeerFrame *frame);
static void receive_acknowledgment(struct peers *peers, struct peer *peer,
                                   const Norikv__Internal__V1__PeerFrame *frame);
static bool reassemble_fragment(struct peers *peers, struct peer *peer,
                                Norikv__Internal__V1__PeerFrame *frame);
static void prepare_liveness_call(struct peers *peers);
static bool next_liveness_event(struct peers *peers, struct peers_event *out_event);
static bool next_frame_event(struct peers *peers, struct peers_event *out_event);
static bool is_heartbeat_or_reply(const Norikv__Internal__V1__PeerMessage *message);
static void receive_heartbeat(struct peers *peers, uint64_t from,
                              const Norikv__Internal__V1__PeerHeartbeat *message);
static void receive_heartbeat_reply(struct peers *peers, uint64_t from,
                                    const Norikv__Internal__V1__PeerHeartbeatReply *message);
static bool send_requested_heartbeat(struct peers *peers);

static void record_failure(const struct peers *peers, struct peer *peer, enum peers_failure failure)
{
    if (peer->state_known && peer->state.penalty < PEERS_PENALTY_STOPPING) {
        peer->failures[failure].previous_ms = peer->failures[failure].last_ms;
        peer->failures[failure].last_ms = peers_now_ms(peers);
    }
}

bool peers_receive(struct peers *peers, nk_peer link, const struct nk_frame_identity *identity,
                   struct nk_bytes content)
{
    nk_arena_reset(&peers->arena);
    peers->frame = NULL;
    Norikv__Internal__V1__PeerFrame *frame = unpack_frame(peers, content);
    if (frame == NULL) {
        return false;
    }
    if (!peers_admit_frame(peers, link, identity, frame)) {
        return true;
    }
    struct peer *peer = peers_find(peers, identity->sender.store);
    bool was_reachable = peers_is_reachable(peers, peer->store);
    bool is_accepted = accept_header(peers, peer, frame);
    if (!was_reachable && peers_is_reachable(peers, peer->store)) {
        record_failure(peers, peer, PEERS_FAILURE_SILENCE);
    }
    if (!is_accepted) {
        return true;
    }
    if (peer->incarnation != frame->from_incarnation) {
        record_failure(peers, peer, PEERS_FAILURE_RESTART);
        peer->incarnation = frame->from_incarnation;
        peer->probed_us = 0;
        peer->probe_pending = true;
        peer->replied = false;
    }
    receive_acknowledgment(peers, peer, frame);
    peer->acknowledgment_due |= frame->acknowledge;
    peers_schedule_flush(peers, peer);
    if (frame->fragment.len == 0) {
        peer_stream_release_messages(peer->stream);
    } else if (frame->express || !reassemble_fragment(peers, peer, frame)) {
        return false;
    }
    peers->frame = frame;
    peers->frame_store = peer->store;
    peers->frame_link = link;
    peers->frame_taken = 0;
    return true;
}

static Norikv__Internal__V1__PeerFrame *unpack_frame(struct peers *peers, struct nk_bytes bytes)
{
    return (Norikv__Internal__V1__PeerFrame *)nk_unpack(
        &norikv__internal__v1__peer_frame__descriptor, bytes, &peers->arena);
}

/* Passes the header to liveness, and returns whether the body of the frame is to be processed. */
static bool accept_header(struct peers *peers, struct peer *peer,
                          const Norikv__Internal__V1__PeerFrame *frame)
{
    struct liveness_header header = {
        .from = peer->store,
        .to = peers->store,
        .from_incarnation = frame->from_incarnation,
        .to_incarnation = frame->to_incarnation,
        .stream = frame->stream,
        .number = frame->number,
        .received = frame->received,
    };
    if (frame->express) {
        return liveness_receive_express(peers->liveness, &header, peers_now_ms(peers));
    }
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    prepare_liveness_call(peers);
    bool accepted = liveness_receive(peers->liveness, &header, peers_now_ms(peers), &peers->ready);
    if (liveness_stream(peers->liveness, peer->store) != stream) {
        peer_stream_reset(peer->stream);
        nk_buf_deinit(&peer->blocked_frame);
    }
    return accepted;
}

static void receive_acknowledgment(struct peers *peers, struct peer *peer,
                                   const Norikv__Internal__V1__PeerFrame *frame)
{
    if (frame->stream == liveness_stream(peers->liveness, peer->store) &&
        peer_stream_acknowledge(peer->stream, frame->received, nk_mono_us(&peers->env->clock))) {
        peers_record_acknowledgment_gap(peers, peer);
        peer->alive_ms = peers_now_ms(peers);
        peer->link.established = true;
    }
}

/* Replaces the fragment in `frame` by the messages that it completes. Returns false if they are
 * malformed. */
static bool reassemble_fragment(struct peers *peers, struct peer *peer,
                                Norikv__Internal__V1__PeerFrame *frame)
{
    struct nk_bytes fragment = nk_bytes_of(frame->fragment.data, frame->fragment.len);
    struct nk_bytes messages;
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    if (peer_stream_reassemble(peer->stream, fragment, now_us, &messages) != NK_OK) {
        return false;
    }
    const Norikv__Internal__V1__PeerFrame *body = unpack_frame(peers, messages);
    if (body == NULL) {
        return false;
    }
    frame->messages = body->messages;
    frame->n_messages = body->n_messages;
    return true;
}

void peers_tick(struct peers *peers)
{
    uint64_t now = peers_now_ms(peers);
    peers_compensate_for_pause(peers, now);
    if (peers->count > 0 && now >= liveness_next_tick_ms(peers->liveness)) {
        prepare_liveness_call(peers);
        const struct nk_net *net = &peers->env->net;
        liveness_tick(peers->liveness, now, net->ops->has_pending_frames(net->ctx), &peers->ready);
        peers_check_links(peers);
    }
}

uint64_t peers_next_tick_us(const struct peers *peers)
{
    return peers->count > 0 ? liveness_next_tick_ms(peers->liveness) * NK_US_PER_MS : UINT64_MAX;
}

/* Prepares for a liveness call. The output of the previous call must have been consumed. */
static void prepare_liveness_call(struct peers *peers)
{
    NK_ASSERT(peers->events_taken == peers->ready.event_count);
    NK_ASSERT(peers->messages_taken == peers->ready.message_count);
    peers->events_taken = 0;
    peers->messages_taken = 0;
}

/* ---- Events ---- */

bool peers_next(struct peers *peers, struct peers_event *out_event)
{
    do {
        if (next_liveness_event(peers, out_event) || next_frame_event(peers, out_event)) {
            return true;
        }
    } while (send_requested_heartbeat(peers));
    return false;
}

size_t peers_peek_shards(const struct peers *peers, size_t count_max, uint32_t *out_shards)
{
    size_t count = 0;
    for (size_t i = peers->frame_taken; i < peers->frame->n_messages && count < count_max; i++) {
        const Norikv__Internal__V1__PeerMessage *message = peers->frame->messages[i];
        if (message->body_case == NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP) {
            out_shards[count++] = raft_codec_peek_shard(nk_bytes_of_binary(message->group));
        }
    }
    return count;
}

/* Returns the next liveness event. Events are delivered before messages are queued, as liveness.h
 * requires. */
static bool next_liveness_event(struct peers *peers, struct peers_event *out_event)
{
    static const enum peers_event_type types[] = {
        [LIVENESS_SUPPORT_GIVEN_ENDED] = PEERS_SUPPORT_GIVEN_ENDED,
        [LIVENESS_SUPPORT_RECEIVED_ENDED] = PEERS_SUPPORT_RECEIVED_ENDED,
        [LIVENESS_STREAM_BEGAN] = PEERS_STREAM_BEGAN,
    };
    if (peers->events_taken < peers->ready.event_count) {
        const struct liveness_event *event = &peers->ready.events[peers->events_taken++];
        *out_event = (struct peers_event){.type = types[event->type], .store = event->store};
        return true;
    }
    if (peers->acknowledged_store != 0) {
        *out_event = (struct peers_event){.type = PEERS_HEARTBEAT_ACKNOWLEDGED,
                                          .store = peers->acknowledged_store};
        peers->acknowledged_store = 0;
        return true;
    }
    while (peers->messages_taken < peers->ready.message_count) {
        const struct liveness_message *message = &peers->ready.messages[peers->messages_taken];
        bool needs_event =
            (message->type == LIVENESS_MESSAGE_HEARTBEAT_REPLY && !message->u.reply.express) ||
            (message->type == LIVENESS_MESSAGE_HEARTBEAT &&
             message->u.heartbeat.receives_from_peer);
        if (needs_event && !peers->before_heartbeat_returned) {
            peers->before_heartbeat_returned = true;
            *out_event =
                (struct peers_event){.type = PEERS_BEFORE_HEARTBEAT, .store = message->store};
            return true;
        }
        peers->before_heartbeat_returned = false;
        peers->messages_taken++;
        peers_queue_liveness(peers, message);
        if (message->type == LIVENESS_MESSAGE_HEARTBEAT) {
            peers_probe_with_heartbeat(peers, peers_find(peers, message->store));
        }
    }
    return false;
}

/* Returns the next event from the current frame. All events caused by one message are delivered
 * before the next message is processed. */
static bool next_frame_event(struct peers *peers, struct peers_event *out_event)
{
    while (peers->frame != NULL && peers->frame_taken < peers->frame->n_messages) {
        const Norikv__Internal__V1__PeerMessage *message =
            peers->frame->messages[peers->frame_taken++];
        uint64_t from = peers->frame_store;
        if (peers->frame->express && !is_heartbeat_or_reply(message)) {
            continue;
        }
        switch (message->body_case) {
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT:
            receive_heartbeat(peers, from, message->heartbeat);
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT_REPLY:
            receive_heartbeat_reply(peers, from, message->heartbeat_reply);
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_PROBE:
            peers_receive_probe(peers, from, message->probe);
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP:
            if (raft_codec_decode(&peers->codec, nk_bytes_of_binary(message->group), from,
                                  peers->store)) {
                *out_event = (struct peers_event){.type = PEERS_MESSAGE,
                                                  .store = from,
                                                  .shard = peers->codec.shard,
                                                  .message = &peers->codec.message,
                                                  .time = peers->codec.time};
                return true;
            }
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_MEMBERSHIP:
            *out_event = (struct peers_event){
                .type = PEERS_MEMBERSHIP_MESSAGE, .store = from, .membership = message->membership};
            return true;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_DIGEST:
            *out_event = (struct peers_event){
                .type = PEERS_DIGEST, .store = from, .digest = message->digest};
            return true;

        /* Ignore message types from newer versions. */
        default:
            break;
        }
        if (next_liveness_event(peers, out_event)) {
            return true;
        }
    }
    return false;
}

static bool is_heartbeat_or_reply(const Norikv__Internal__V1__PeerMessage *message)
{
    return message->body_case == NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT ||
           message->body_case == NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT_REPLY;
}

static void receive_heartbeat(struct peers *peers, uint64_t from,
                              const Norikv__Internal__V1__PeerHeartbeat *message)
{
    struct peer *peer = peers_find(peers, from);
    const Norikv__Internal__V1__PeerState *state = message->state;
    if (state != NULL) {
        peers->penalty_changes += peer->state.penalty != state->penalty;
        peer->state = (struct peers_state){state->disk_state,
                                           state->penalty,
                                           state->sync_us,
                                           state->replica_capacity_bytes,
                                           {state->registry_recovery, state->registry_index},
                                           state->leader_count,
                                           state->log_responsive,
                                           state->rebuild_requested,
                                           state->rebuild_store,
                                           state->copy_space_bytes,
                                           state->disk_reclaiming,
                                           state->missing_replica_bytes,
                                           state->unplaced_bytes,
                                           state->repair_space_bytes,
                                           state->spare_bytes,
                                           state->capacity_bytes,
                                           state->used_bytes,
                                           state->replica_count,
                                           {state->margin_bytes, state->margin_spare_bytes,
                                            state->largest_tenant_bytes, state->native_bytes,
                                            state->margin_is_used}};
        peer->state_known = true;
    }
    struct liveness_heartbeat heartbeat = {
        .number = message->number,
        .sent_ms = message->sent_ms,
        .receives_from_peer = message->receives_from_peer,
        .express = peers->frame->express,
    };
    prepare_liveness_call(peers);
    liveness_receive_heartbeat(peers->liveness, from, &heartbeat, peers_now_ms(peers),
                               &peers->ready);
}

static void receive_heartbeat_reply(struct peers *peers, uint64_t from,
                                    const Norikv__Internal__V1__PeerHeartbeatReply *message)
{
    struct liveness_heartbeat_reply reply = {
        .number = message->number,
        .sent_ms = message->sent_ms,
        .epoch = message->epoch,
        .support_duration_ms = message->support_duration_ms,
        .lapse_ms = message->lapse_ms,
        .express = peers->frame->express,
    };
    prepare_liveness_call(peers);
    liveness_receive_heartbeat_reply(peers->liveness, from, &reply, peers_now_ms(peers),
                                     &peers->ready);
    peers->acknowledged_store = from;
    struct peer *peer = peers_find(peers, from);
    if (reply.express) {
        peer->express.waiting_since_ms = 0;
        peer->express.link.established = true;
        return;
    }
    if (!peer->replied) {
        /* Clear the slow condition at the first reply, because any earlier delays were caused by
         * the peer's downtime and by connection setup. */
        peer->replied = true;
        peers_clear_slow_condition(peers, peer);
    }
    peers_probe_if_due(peers, peer);
    memcpy(peer->proven_address, peer->address, sizeof peer->proven_address);
    peers_reject_duplicate(peers, peer);
}

/* Sends one of the heartbeats that peers_request_heartbeat has requested. Returns false if there
 * are no more. */
static bool send_requested_heartbeat(struct peers *peers)
{
    for (size_t i = 0; peers->heartbeat_requested && i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        if (peer->heartbeat_requested) {
            peer->heartbeat_requested = false;
            prepare_liveness_call(peers);
            liveness_request_heartbeat(peers->liveness, peer->store, peers_now_ms(peers),
                                       &peers->ready);
            return true;
        }
    }
    peers->heartbeat_requested = false;
    return false;
}
