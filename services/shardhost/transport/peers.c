#include "services/shardhost/transport/peers.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/limits.h"
#include "common/cluster/bus.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/transport/peer_link.h"
#include "services/shardhost/transport/peer_stream.h"
#include "services/shardhost/raftlog/raftlog.h"
#include "services/shardhost/store/condition.h"

/* The memory limit for decoding one frame. */
#define FRAME_MEMORY_MAX      (4 * NK_FRAME_BYTES_MAX)

/* The process counts as paused if it has not ticked for this many heartbeat intervals. */
#define PAUSE_HEARTBEATS      3

/* If this much waits for a peer that acknowledges nothing, it is discarded and counts as lost. */
#define QUEUE_BYTES_MAX       NK_FRAME_BYTES_MAX

/* Time with saturated links adds up, and other time is subtracted SATURATION_DECAY times as fast.
 * The host counts as saturated from when the sum reaches the limit until it is back at 0. Bursts
 * that leave the links idle for a fifth of the time therefore never count. */
#define SATURATION_LIMIT_MS   5000
#define SATURATION_DECAY      4

/* A probe is larger than a jumbo frame, so it fills at least one packet of the path's MTU. */
#define PROBE_BYTES           ((size_t)(10 * NK_KIB))
#define PROBE_INTERVAL_US     (2 * NK_US_PER_SEC)
#define PROBE_INTERVAL_MIN_US (20 * NK_US_PER_MS)

/* How long a successful probe counts. One late probe does not make a link count as down. */
#define PROBE_VALID_US        (3 * PROBE_INTERVAL_US)

/* A process that is still not admitted after this time is logged. */
#define ADMISSION_WARNING_MS  5000

/* The latest process that sent frames for a store without being admitted. */
struct claimant {
    /* Both are 0 if there is no such process. Version 0.5 has no run ID. */
    uint64_t incarnation;
    uint64_t run;

    /* The link over which its latest frame arrived. */
    nk_peer link;

    /* The time of its first frame, and the number of the last heartbeat sent before that frame. */
    uint64_t since_ms;
    uint64_t heartbeat;
    bool logged;
};

/* The second connection to a peer, on which copies of heartbeats bypass a backlog. */
struct express {
    struct peer_link link;

    /* When the oldest unanswered copy was sent, or 0 if there is none. */
    uint64_t waiting_since_ms;

    /* The latest heartbeat in the stream, whether it was queued in this event loop iteration, and
     * whether the stream still owed the reply to the previous heartbeat at that time. */
    struct liveness_heartbeat heartbeat;
    bool heartbeat_queued;
    bool replies_late;
};

struct peer {
    uint64_t store;

    /* Empty after peers_disconnect. */
    char address[NK_ADDRESS_BYTES_MAX + 1];

    /* Set if peers_request_heartbeat has requested a heartbeat. */
    bool asked;

    /* False for release 0.5, and until the peer has sent a frame. */
    bool adaptive;

    struct peer_link link;
    struct peer_stream *stream;
    struct express express;

    /* When the link was opened or last brought an acknowledgment. Pauses of this host are added. */
    uint64_t alive_ms;

    /* A frame must be sent in this event loop iteration, even if it has no body. */
    bool frame_due;

    /* A frame of the stream that the transport had no space for. It is sent before any other,
     * because a value whose fragments are dropped on every attempt would never arrive. */
    struct nk_buf rejected;

    /* The peer has requested an acknowledgment that has not been sent. */
    bool acknowledgment_due;

    /* The address last passed to peers_connect, and the address at which an admitted process last
     * responded to a heartbeat. `address` is one of the two. */
    char announced_address[NK_ADDRESS_BYTES_MAX + 1];
    char proven_address[NK_ADDRESS_BYTES_MAX + 1];
    struct claimant claimant;

    /* The state that the peer last reported. */
    struct peers_state state;
    bool state_known;

    /* The incarnation that sent the last frame. */
    uint64_t incarnation;

    /* Active while the peer's acknowledgments are slow. */
    struct condition late;

    /* Whether that incarnation has replied to a heartbeat. */
    bool replied;

    /* The time and the stream of the last probe that was sent to the peer. */
    uint64_t probe_sent_us;
    uint64_t probe_stream;

    /* When the last probe started that this incarnation of the peer has completed, or 0. */
    uint64_t probed_us;
    struct peers_clock_reading clock_reading;
};

struct peers {
    const struct nk_env *env;
    const struct nk_config *config;
    struct nk_bus *bus;

    /* The ID of the local store. */
    uint64_t store;
    uint64_t sent_bytes;

    /* The state that this host reports. */
    struct peers_state state;
    uint64_t penalty_changes;

    /* The time of the last peers_tick. */
    uint64_t ticked_ms;

    /* See SATURATION_LIMIT_MS. The sum was last updated at `flushed_ms`. */
    uint64_t saturation_ms;
    uint64_t flushed_ms;
    bool saturated;
    struct condition recent_saturation;

    struct liveness *liveness;
    struct lineage *lineage;
    uint64_t unadmitted_frames;

    /* Set if `asked` is set for any peer. */
    bool asked;
    struct peer **list;
    size_t count;
    size_t capacity;

    /* The output of the last liveness call, and how much of it peers_next has consumed. */
    struct liveness_ready ready;
    size_t events_taken;
    size_t messages_taken;

    /* Set if PEERS_BEFORE_HEARTBEAT has been returned for the next liveness message. */
    bool leaving_told;

    /* The peer whose heartbeat response has yet to be reported, or 0. */
    uint64_t answered;

    /* The frame being processed, or NULL. It is allocated in `arena`. */
    Norikv__Internal__V1__PeerFrame *frame;

    /* The link on which that frame arrived. */
    nk_peer frame_link;

    /* The number of its messages that have been consumed. */
    size_t frame_taken;
    struct nk_arena arena;

    /* Storage for the message that peers_next last returned. */
    struct raft_message message;
    struct raft_configuration first_configuration;
    struct raft_configuration members;
    struct raft_snapshot checkpoint;
    struct raft_entry *entries;
    size_t entry_capacity;

    /* Parts of the message that is being packed. */
    struct nk_buf configuration;
    struct nk_buf members_bytes;
    struct nk_buf entry_records;

    /* The frame that is being sent. */
    struct nk_buf outgoing;
};

static bool next_liveness_event(struct peers *peers, struct peers_event *out_event);
static bool next_frame_event(struct peers *peers, struct peers_event *out_event);
static bool send_requested_heartbeat(struct peers *peers);
static void receive_heartbeat(struct peers *peers, uint64_t from,
                              const Norikv__Internal__V1__PeerHeartbeat *message);
static void receive_heartbeat_reply(struct peers *peers, uint64_t from,
                                    const Norikv__Internal__V1__PeerHeartbeatReply *message);
static bool unpack_group(struct peers *peers, uint64_t store,
                         const Norikv__Internal__V1__PeerGroupMessage *from);
static void queue_message(struct peers *peers, struct peer *peer,
                          Norikv__Internal__V1__PeerMessage *message);
static void queue_liveness(struct peers *peers, const struct liveness_message *message);
static void flush_stream(struct peers *peers, struct peer *peer);

static uint64_t now_ms(const struct peers *peers)
{
    return nk_mono_us(&peers->env->clock) / NK_US_PER_MS;
}

static struct peer *find_peer(const struct peers *peers, uint64_t store)
{
    for (size_t i = 0; i < peers->count; i++) {
        if (peers->list[i]->store == store) {
            return peers->list[i];
        }
    }
    return NULL;
}

size_t peers_count(const struct peers *peers)
{
    return peers->count;
}

uint64_t peers_store_at(const struct peers *peers, size_t position)
{
    NK_ASSERT(position < peers->count);
    return peers->list[position]->store;
}

/* ---- Links ---- */

static uint64_t allowance_ms(const struct peers *peers, const struct peer *peer)
{
    return liveness_allowance_ms(peers->liveness, peer->store);
}

/* Returns how long an established link may go without a response. */
static uint64_t link_timeout_ms(const struct peers *peers, const struct peer *peer)
{
    return peers->config->raft.election_timeout_max_ms + allowance_ms(peers, peer);
}

static void connect_link(struct peers *peers, struct peer *peer, struct peer_link *link)
{
    /* TCP and CURVE need four round trips before the first frame can be sent. */
    uint64_t setup_ms = link_timeout_ms(peers, peer) + 2 * allowance_ms(peers, peer);
    peer_link_open(link, &peers->env->net, peer->address, peer->store, setup_ms, now_ms(peers));
}

static void open_link(struct peers *peers, struct peer *peer)
{
    connect_link(peers, peer, &peer->link);
    peer_stream_reconnect(peer->stream);
    peer->alive_ms = now_ms(peers);

    /* A probe shows whether the new link carries large packets. */
    peer->probe_stream = 0;
}

static void close_express(struct peers *peers, struct peer *peer)
{
    peer_link_close(&peer->express.link, &peers->env->net);
    peer->express.waiting_since_ms = 0;
}

static void set_address(struct peers *peers, struct peer *peer, const char *address)
{
    if (strcmp(peer->address, address) != 0) {
        memcpy(peer->address, address, strlen(address) + 1);
        close_express(peers, peer);
    }
}

static bool is_alive(const struct peers *peers, const struct peer *peer)
{
    return peers->lineage != NULL && lineage_is_alive(peers->lineage, peer->store, now_ms(peers));
}

/* Moves the link to the announced address, unless the admitted process is alive. */
static void follow_announcement(struct peers *peers, struct peer *peer)
{
    if (strcmp(peer->address, peer->announced_address) != 0 &&
        (peer->address[0] == '\0' || !is_alive(peers, peer))) {
        set_address(peers, peer, peer->announced_address);
        open_link(peers, peer);
    }
}

/* Selects the address for a link that brings no responses. If the admitted process is alive, either
 * its address has changed or a clone was announced, so both addresses are tried in turn. */
static void select_address(struct peers *peers, struct peer *peer)
{
    bool use_proven = is_alive(peers, peer) && peer->proven_address[0] != '\0' &&
                      strcmp(peer->address, peer->proven_address) != 0;
    set_address(peers, peer, use_proven ? peer->proven_address : peer->announced_address);
}

void peers_connect(struct peers *peers, uint64_t store, const char *bus_address)
{
    struct peer *peer = find_peer(peers, store);
    if (peer == NULL) {
        peers->list = nk_grow(peers->list, peers->count, &peers->capacity, sizeof *peers->list);
        peer = nk_alloc_zero(1, sizeof *peer);
        peer->store = store;
        peer->stream = peer_stream_new();
        peers->list[peers->count++] = peer;
        liveness_add_peer(peers->liveness, store);
    }
    NK_ASSERT(strlen(bus_address) <= NK_ADDRESS_BYTES_MAX);
    memcpy(peer->announced_address, bus_address, strlen(bus_address) + 1);
    follow_announcement(peers, peer);
}

void peers_disconnect(struct peers *peers, uint64_t store)
{
    struct peer *peer = find_peer(peers, store);
    if (peer != NULL && peer->address[0] != '\0') {
        peer_link_close(&peer->link, &peers->env->net);
        set_address(peers, peer, "");
        liveness_retire_peer(peers->liveness, store);
        peer->late = (struct condition){0};
    }
}

/* Heartbeats are sent at fixed intervals, so a gap between acknowledgments means that frames were
 * delayed or lost. Neither a constant latency nor a backlog that keeps moving causes a gap. */
static void record_acknowledgment_gap(const struct peers *peers, struct peer *peer)
{
    /* A late frame of a disconnected peer must not count, because only timely frames end the
     * condition and that peer sends no more. */
    if (peer->address[0] == '\0') {
        return;
    }
    const struct nk_config *config = peers->config;
    uint64_t gap_ms = now_ms(peers) - peer->alive_ms;
    uint64_t slow_ms = config->raft.heartbeat_ms + config->raft.lease_ms / CONDITION_LEASE_SHARE +
                       allowance_ms(peers, peer);
    condition_observe_delay(&peer->late, nk_mono_us(&peers->env->clock), gap_ms * NK_US_PER_MS,
                            slow_ms * NK_US_PER_MS);
}

/* Replaces the links that have stopped responding. Each host sends over its own links, so they can
 * be broken even while the peer's frames keep arriving. */
static void check_links(struct peers *peers, struct peer *peer)
{
    uint64_t now = now_ms(peers);

    /* While the peer's frames keep arriving, the latency may have just risen, and a new link would
     * take much longer than the late acknowledgment. */
    uint64_t timeout_ms =
        link_timeout_ms(peers, peer) * (peers_is_reachable(peers, peer->store) ? 2 : 1);
    if (now - peer->alive_ms >= timeout_ms) {
        record_acknowledgment_gap(peers, peer);
        peer->alive_ms = now;
        if (!peer_link_in_setup(&peer->link, now)) {
            select_address(peers, peer);
            open_link(peers, peer);
        }
    }
    struct express *express = &peer->express;
    bool silent = express->waiting_since_ms != 0 && now - express->waiting_since_ms >= timeout_ms;
    if (peer->adaptive &&
        (express->link.number == 0 || (silent && !peer_link_in_setup(&express->link, now)))) {
        connect_link(peers, peer, &express->link);
        express->waiting_since_ms = 0;
    }
}

/* Extends the link timeouts after this process was paused, because silence during the pause does
 * not indicate a broken link. */
static void compensate_for_pause(struct peers *peers, uint64_t now)
{
    uint64_t stood_ms = now - peers->ticked_ms;
    peers->ticked_ms = now;
    if (stood_ms < (uint64_t)PAUSE_HEARTBEATS * peers->config->raft.heartbeat_ms) {
        return;
    }
    for (size_t i = 0; i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        peer->alive_ms = nk_min_u64(peer->alive_ms + stood_ms, now);
        peer->express.waiting_since_ms = 0;
    }
}

/* ---- Link probes ---- */

static void queue_probe(struct peers *peers, struct peer *peer, uint64_t sent_us, bool response)
{
    static const uint8_t padding[PROBE_BYTES];
    Norikv__Internal__V1__PeerProbe probe = NORIKV__INTERNAL__V1__PEER_PROBE__INIT;
    probe.sent_us = sent_us;
    probe.response = response;
    probe.wall_ms = response ? nk_max_u64(nk_wall_ms(&peers->env->clock), 1) : 0;
    probe.padding = (ProtobufCBinaryData){sizeof padding, (uint8_t *)padding};
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_PROBE;
    packed.probe = &probe;
    queue_message(peers, peer, &packed);
}

/* Sends a probe if the last one is older than `interval_us`, or was lost with its stream. */
static void probe_link(struct peers *peers, struct peer *peer, uint64_t interval_us)
{
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    bool lost = stream != peer->probe_stream &&
                (peer->probed_us < peer->probe_sent_us || !peer_stream_carries_data(peer->stream));
    bool due = peer->probe_sent_us == 0 || lost || now_us - peer->probe_sent_us >= interval_us;
    if (due && stream != 0 && peer->address[0] != '\0' && peers_is_reachable(peers, peer->store)) {
        peer->probe_sent_us = now_us;
        peer->probe_stream = stream;
        queue_probe(peers, peer, now_us, false);
    }
}

static void receive_probe(struct peers *peers, uint64_t from,
                          const Norikv__Internal__V1__PeerProbe *probe)
{
    struct peer *peer = find_peer(peers, from);
    if (probe->padding.len < PROBE_BYTES) {
        return;
    }
    if (!probe->response) {
        queue_probe(peers, peer, probe->sent_us, true);
    } else if (probe->sent_us <= peer->probe_sent_us) {
        peer->probed_us = nk_max_u64(peer->probed_us, probe->sent_us);
        peer->clock_reading = (struct peers_clock_reading){probe->wall_ms, probe->sent_us,
                                                           nk_mono_us(&peers->env->clock)};
    }
}

struct peers_clock_reading peers_clock_reading(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = find_peer(peers, store);
    return peer != NULL ? peer->clock_reading : (struct peers_clock_reading){0};
}

void peers_probe_links(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        probe_link(peers, peers->list[i], PROBE_INTERVAL_MIN_US);
    }
}

bool peers_next_working_link(const struct peers *peers, size_t *position,
                             struct peers_link *out_link)
{
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    while (*position < peers->count) {
        const struct peer *peer = peers->list[(*position)++];
        uint64_t silence_ms =
            now_us / NK_US_PER_MS - liveness_last_received_ms(peers->liveness, peer->store);
        uint64_t delay_us = peer_stream_delay_us(peer->stream, now_us);
        if (peer->probed_us != 0 && now_us - peer->probed_us < PROBE_VALID_US + delay_us &&
            silence_ms < 2 * link_timeout_ms(peers, peer)) {
            *out_link = (struct peers_link){peer->store, peer->probed_us, delay_us};
            return true;
        }
    }
    return false;
}

/* ---- Admission (lineage/README.md) ---- */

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
        return (struct lineage_header){.sender.incarnation = frame->from_incarnation};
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

static void append_lineage(struct nk_buf *frame, const struct lineage_header *header)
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

static void log_claimant(const struct peers *peers, struct peer *peer, const char *reason)
{
    if (peer->claimant.logged) {
        return;
    }
    peer->claimant.logged = true;
    char store[20];
    struct nk_text text;
    nk_text_init(&text, store, sizeof store);
    nk_text_add_hex(&text, peer->store, 16);
    nk_log_warn(&peers->env->log, "shardhost", "rejected peer process",
                NK_LOG_TEXT("reason", reason), NK_LOG_TEXT("store", store),
                NK_LOG_TEXT("store_address", peer->address),
                NK_LOG_NUMBER("incarnation", peer->claimant.incarnation),
                NK_LOG_NUMBER("admitted_incarnation", peer->incarnation));
}

/* Sends the admitted process a heartbeat when a new claimant appears. A response proves that both
 * processes are running at the same time, which a delayed frame of a predecessor cannot do. */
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
            .since_ms = now_ms(peers),
            .heartbeat = liveness_last_heartbeat(peers->liveness),
        };
        if (is_alive(peers, peer)) {
            peers_request_heartbeat(peers, peer->store);
        }
    }
    claimant->link = link;
    if (header->fenced) {
        log_claimant(peers, peer, "its store is fenced");
    } else if (now_ms(peers) - claimant->since_ms >= ADMISSION_WARNING_MS) {
        log_claimant(peers, peer, "it has not completed the admission handshake");
    }
}

/* Notifies the claimant if the admitted process has responded to a heartbeat that was sent after
 * the claimant appeared. A lost notification is repeated after the claimant's next frame. */
static void reject_duplicate(struct peers *peers, struct peer *peer)
{
    struct claimant *claimant = &peer->claimant;
    if (claimant->link == 0 || claimant->run == 0 ||
        liveness_received_support(peers->liveness, peer->store).heartbeat <= claimant->heartbeat) {
        return;
    }
    log_claimant(peers, peer, "another process with the same store ID is alive");
    Norikv__Internal__V1__PeerFrame notice = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
    notice.from = peers->store;
    notice.to = peer->store;
    notice.duplicate_run = claimant->run;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_PEER, &notice.base);
    (void)peers->env->net.ops->send(peers->env->net.ctx, claimant->link, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
    claimant->link = 0;
}

/* Returns whether the frame may be passed on to liveness. */
static bool admit_frame(struct peers *peers, nk_peer link,
                        const Norikv__Internal__V1__PeerFrame *frame)
{
    struct peer *peer = find_peer(peers, frame->from);
    if (peer == NULL || frame->to != peers->store) {
        /* The bus cannot check the receiver of a frame from 0.5.0, and it does not know which
         * stores are peers. */
        struct nk_frame_identity claimed = *nk_bus_last_identity(peers->bus);
        claimed.sender = nk_process_name_of("shardhost", claimed.sender.node_id, frame->from);
        claimed.receiver = nk_process_name_of("shardhost", "", frame->to);
        nk_bus_reject(peers->bus,
                      frame->to != peers->store ? NK_BUS_WRONG_RECEIVER : NK_BUS_UNKNOWN_STORE,
                      &claimed);
        return false;
    }
    if (frame->duplicate_run != 0) {
        lineage_receive_duplicate(peers->lineage, peer->store, frame->duplicate_run);
        return false;
    }
    struct lineage_header header = unpack_lineage(frame);
    struct lineage_decision decision =
        lineage_receive(peers->lineage, peer->store, &header, now_ms(peers));
    peer->frame_due |= decision.respond;
    if (decision.newly_admitted) {
        peer->claimant = (struct claimant){0};
    }
    if (decision.outcome == LINEAGE_NOT_ADMITTED || decision.outcome == LINEAGE_SENDER_FENCED) {
        track_claimant(peers, peer, link, &header);
    }

    /* Waiting for admission is not a sign of a slow or broken link. */
    if (decision.newly_admitted ||
        (decision.outcome == LINEAGE_ACCEPTED && peer->incarnation == 0)) {
        peer->alive_ms = now_ms(peers);
    }
    return decision.outcome == LINEAGE_ACCEPTED;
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

/* ---- Receiving ---- */

bool peers_next(struct peers *peers, struct peers_event *out_event)
{
    do {
        if (next_liveness_event(peers, out_event) || next_frame_event(peers, out_event)) {
            return true;
        }
    } while (send_requested_heartbeat(peers));
    return false;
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
    if (peers->answered != 0) {
        *out_event =
            (struct peers_event){.type = PEERS_HEARTBEAT_ACKNOWLEDGED, .store = peers->answered};
        peers->answered = 0;
        return true;
    }
    while (peers->messages_taken < peers->ready.message_count) {
        const struct liveness_message *message = &peers->ready.messages[peers->messages_taken];
        bool tell =
            (message->type == LIVENESS_MESSAGE_HEARTBEAT_REPLY && !message->u.reply.express) ||
            (message->type == LIVENESS_MESSAGE_HEARTBEAT &&
             message->u.heartbeat.receives_from_peer);
        if (tell && !peers->leaving_told) {
            peers->leaving_told = true;
            *out_event =
                (struct peers_event){.type = PEERS_BEFORE_HEARTBEAT, .store = message->store};
            return true;
        }
        peers->leaving_told = false;
        peers->messages_taken++;
        queue_liveness(peers, message);
    }
    return false;
}

/* Prepares for a liveness call. The output of the previous call must have been consumed. */
static void expect_ready(struct peers *peers)
{
    NK_ASSERT(peers->events_taken == peers->ready.event_count);
    NK_ASSERT(peers->messages_taken == peers->ready.message_count);
    peers->events_taken = 0;
    peers->messages_taken = 0;
}

static bool is_heartbeat_or_reply(const Norikv__Internal__V1__PeerMessage *message)
{
    return message->body_case == NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT ||
           message->body_case == NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT_REPLY;
}

/* Returns the next event from the current frame. All events caused by one message are delivered
 * before the next message is processed. */
static bool next_frame_event(struct peers *peers, struct peers_event *out_event)
{
    while (peers->frame != NULL && peers->frame_taken < peers->frame->n_messages) {
        const Norikv__Internal__V1__PeerMessage *message =
            peers->frame->messages[peers->frame_taken++];
        uint64_t from = peers->frame->from;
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
            receive_probe(peers, from, message->probe);
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP:
            if (unpack_group(peers, from, message->group)) {
                *out_event = (struct peers_event){.type = PEERS_MESSAGE,
                                                  .store = from,
                                                  .shard = message->group->shard,
                                                  .message = &peers->message,
                                                  .time = {message->group->log_ms,
                                                           message->group->log_ms_term,
                                                           message->group->log_ms_known}};
                return true;
            }
            break;
        case NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_MEMBERSHIP:
            *out_event = (struct peers_event){
                .type = PEERS_MEMBERSHIP_MESSAGE, .store = from, .membership = message->membership};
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
        .from = frame->from,
        .to = frame->to,
        .from_incarnation = frame->from_incarnation,
        .to_incarnation = frame->to_incarnation,
        .stream = frame->stream,
        .number = frame->number,
        .received = frame->received,
    };
    if (frame->express) {
        return liveness_receive_express(peers->liveness, &header, now_ms(peers));
    }
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    expect_ready(peers);
    bool accepted = liveness_receive(peers->liveness, &header, now_ms(peers), &peers->ready);
    if (liveness_stream(peers->liveness, peer->store) != stream) {
        peer_stream_reset(peer->stream);
        nk_buf_clear(&peer->rejected);
    }
    return accepted;
}

static void receive_acknowledgment(struct peers *peers, struct peer *peer,
                                   const Norikv__Internal__V1__PeerFrame *frame)
{
    if (frame->stream == liveness_stream(peers->liveness, peer->store) &&
        peer_stream_acknowledge(peer->stream, frame->received, nk_mono_us(&peers->env->clock))) {
        record_acknowledgment_gap(peers, peer);
        peer->alive_ms = now_ms(peers);
        peer->link.established = true;
    }
}

/* Replaces the fragment in `frame` by the messages that it completes. Returns false if they are
 * malformed. */
static bool reassemble(struct peers *peers, struct peer *peer,
                       Norikv__Internal__V1__PeerFrame *frame)
{
    struct nk_bytes fragment = nk_bytes_of(frame->fragment.data, frame->fragment.len);
    struct nk_bytes messages;
    if (peer_stream_reassemble(peer->stream, fragment, &messages) != NK_OK) {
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

bool peers_receive(struct peers *peers, nk_peer link, struct nk_bytes content)
{
    nk_arena_reset(&peers->arena);
    peers->frame = NULL;
    Norikv__Internal__V1__PeerFrame *frame = unpack_frame(peers, content);
    if (frame == NULL) {
        return false;
    }
    if (!admit_frame(peers, link, frame)) {
        return true;
    }
    struct peer *peer = find_peer(peers, frame->from);
    peer->adaptive = frame->adaptive;
    peer_stream_set_flow_control(peer->stream, frame->adaptive);
    if (!accept_header(peers, peer, frame)) {
        return true;
    }
    if (peer->incarnation != frame->from_incarnation) {
        peer->incarnation = frame->from_incarnation;
        peer->probed_us = 0;
        peer->replied = false;
    }
    receive_acknowledgment(peers, peer, frame);
    peer->acknowledgment_due |= frame->acknowledge;
    if (frame->fragment.len > 0 && (frame->express || !reassemble(peers, peer, frame))) {
        return false;
    }
    peers->frame = frame;
    peers->frame_link = link;
    peers->frame_taken = 0;
    return true;
}

static void receive_heartbeat(struct peers *peers, uint64_t from,
                              const Norikv__Internal__V1__PeerHeartbeat *message)
{
    struct peer *peer = find_peer(peers, from);

    /* Only the stream carries the state, so that an older state never replaces a newer one. */
    if (!peers->frame->express) {
        peers->penalty_changes += peer->state.penalty != message->penalty;
        peer->state = (struct peers_state){message->disk_room,
                                           message->penalty,
                                           message->fitting_bytes,
                                           {message->registry_recovery, message->registry_index},
                                           message->leader_count};
        peer->state_known = true;
    }
    struct liveness_heartbeat heartbeat = {
        .number = message->number,
        .sent_ms = message->sent_ms,
        .receives_from_peer = message->receives_from_peer,
        .express = peers->frame->express,
        .ignores_lapse = !peers->frame->adaptive,
    };
    expect_ready(peers);
    liveness_receive_heartbeat(peers->liveness, from, &heartbeat, now_ms(peers), &peers->ready);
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
    expect_ready(peers);
    liveness_receive_heartbeat_reply(peers->liveness, from, &reply, now_ms(peers), &peers->ready);
    peers->answered = from;
    struct peer *peer = find_peer(peers, from);
    if (reply.express) {
        peer->express.waiting_since_ms = 0;
        peer->express.link.established = true;
        return;
    }
    if (!peer->replied) {
        /* The earlier gaps were caused by the peer's downtime and by the setup of the links. */
        peer->replied = true;
        peer->late = (struct condition){0};
    }
    probe_link(peers, peer, PROBE_INTERVAL_US);
    memcpy(peer->proven_address, peer->address, sizeof peer->proven_address);
    reject_duplicate(peers, peer);
}

/* Sends one of the heartbeats that peers_request_heartbeat has requested. Returns false if there
 * are no more. */
static bool send_requested_heartbeat(struct peers *peers)
{
    for (size_t i = 0; peers->asked && i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        if (peer->asked) {
            peer->asked = false;
            expect_ready(peers);
            liveness_request_heartbeat(peers->liveness, peer->store, now_ms(peers), &peers->ready);
            return true;
        }
    }
    peers->asked = false;
    return false;
}

void peers_request_all_heartbeats(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        peers_request_heartbeat(peers, peers->list[i]->store);
    }
}

void peers_request_heartbeat(struct peers *peers, uint64_t store)
{
    struct peer *peer = find_peer(peers, store);
    if (peer != NULL) {
        peer->asked = true;
        peers->asked = true;
    }
}

void peers_tick(struct peers *peers)
{
    uint64_t now = now_ms(peers);
    compensate_for_pause(peers, now);
    if (peers->count > 0 && now >= liveness_next_tick_ms(peers->liveness)) {
        expect_ready(peers);
        const struct nk_net *net = &peers->env->net;
        liveness_tick(peers->liveness, now, net->ops->has_pending_frames(net->ctx), &peers->ready);
        for (size_t i = 0; i < peers->count; i++) {
            if (peers->list[i]->address[0] != '\0') {
                follow_announcement(peers, peers->list[i]);
                check_links(peers, peers->list[i]);
            }
        }
    }
}

uint64_t peers_next_tick_us(const struct peers *peers)
{
    return peers->count > 0 ? liveness_next_tick_ms(peers->liveness) * NK_US_PER_MS : UINT64_MAX;
}

/* ---- Raft messages ---- */

/* Decodes the entries of an append. Returns false if they are malformed. */
static bool unpack_entries(struct peers *peers, const Norikv__Internal__V1__PeerGroupMessage *from)
{
    struct nk_bytes left = nk_bytes_of(from->entries.data, from->entries.len);
    size_t count = 0;
    while (left.size > 0) {
        struct raftlog_record record;
        if (raftlog_record_decode(&left, &record) != NK_OK || record.kind != RAFTLOG_ENTRY ||
            record.shard != from->shard) {
            return false;
        }
        peers->entries =
            nk_grow(peers->entries, count, &peers->entry_capacity, sizeof *peers->entries);
        peers->entries[count++] = (struct raft_entry){
            .index = record.index,
            .term = record.term,
            .kind = (enum raft_entry_kind)record.entry_kind,
            .payload = record.payload,
        };
    }
    peers->message.entries = peers->entries;
    peers->message.entry_count = count;
    return true;
}

static bool unpack_configuration(const ProtobufCBinaryData *bytes,
                                 struct raft_configuration *out_configuration)
{
    return raft_configuration_decode(nk_bytes_of(bytes->data, bytes->len), out_configuration);
}

static bool unpack_group(struct peers *peers, uint64_t store,
                         const Norikv__Internal__V1__PeerGroupMessage *from)
{
    struct raft_message *message = &peers->message;
    *message = (struct raft_message){
        .type = (enum raft_message_type)from->type,
        .from = from->from,
        .to = from->to,
        .from_store = store,
        .to_store = peers->store,
        .term = from->term,
        .reject = from->reject,
        .leader_resigned = from->leader_resigned,
        .successor = from->successor,
        .index = from->index,
        .index_term = from->index_term,
        .commit = from->commit,
        .rejected_index = from->refused,
        .durable = from->durable,
        .epoch = from->epoch,
        .no_room = from->no_room,
        .not_found = from->gone,
        .send_append = from->send_append,
        .snapshot_min_index = from->needs,
    };
    if (from->first_configuration.len > 0) {
        message->first_configuration = &peers->first_configuration;
        if (!unpack_configuration(&from->first_configuration, &peers->first_configuration)) {
            return false;
        }
    }
    if (from->members.len > 0) {
        message->members = &peers->members;
        if (!unpack_configuration(&from->members, &peers->members)) {
            return false;
        }
    }
    if (from->checkpoint != NULL) {
        message->snapshot = &peers->checkpoint;
        peers->checkpoint.id = from->checkpoint->id;
        peers->checkpoint.index = from->checkpoint->index;
        peers->checkpoint.term = from->checkpoint->term;
        peers->checkpoint.size_bytes = from->checkpoint->size_bytes;
        peers->checkpoint.never_written = from->checkpoint->never_written;
        if (!unpack_configuration(&from->checkpoint->configuration,
                                  &peers->checkpoint.configuration)) {
            return false;
        }
    }
    return unpack_entries(peers, from);
}

static void pack_entries(struct peers *peers, uint32_t shard, const struct raft_message *message)
{
    nk_buf_clear(&peers->entry_records);
    for (size_t i = 0; i < message->entry_count; i++) {
        const struct raft_entry *entry = &message->entries[i];
        struct raftlog_record record = {
            .kind = RAFTLOG_ENTRY,
            .shard = shard,
            .term = entry->term,
            .index = entry->index,
            .entry_kind = (uint8_t)entry->kind,
            .payload = entry->payload,
        };
        raftlog_record_encode(&record, &peers->entry_records);
    }
}

static ProtobufCBinaryData binary(const struct nk_buf *buf)
{
    return (ProtobufCBinaryData){.len = buf->size, .data = buf->data};
}

void peers_send(struct peers *peers, uint32_t shard, const struct raft_message *message,
                struct peers_time time)
{
    struct peer *peer = find_peer(peers, message->to_store);
    if (peer == NULL) {
        return;
    }
    Norikv__Internal__V1__PeerGroupMessage group = NORIKV__INTERNAL__V1__PEER_GROUP_MESSAGE__INIT;
    group.shard = shard;
    group.type = message->type;
    group.from = message->from;
    group.to = message->to;
    group.term = message->term;
    group.reject = message->reject;
    group.leader_resigned = message->leader_resigned;
    group.successor = message->successor;
    group.index = message->index;
    group.index_term = message->index_term;
    group.commit = message->commit;
    group.refused = message->rejected_index;
    group.durable = message->durable;
    group.epoch = message->epoch;
    group.no_room = message->no_room;
    group.gone = message->not_found;
    group.send_append = message->send_append;
    group.needs = message->snapshot_min_index;
    group.log_ms = time.log_ms;
    group.log_ms_term = time.term;
    group.log_ms_known = time.known;
    Norikv__Internal__V1__PeerCheckpoint checkpoint = NORIKV__INTERNAL__V1__PEER_CHECKPOINT__INIT;
    nk_buf_clear(&peers->configuration);
    if (message->first_configuration != NULL) {
        raft_configuration_encode(message->first_configuration, &peers->configuration);
        group.first_configuration = binary(&peers->configuration);
    } else if (message->snapshot != NULL) {
        raft_configuration_encode(&message->snapshot->configuration, &peers->configuration);
        checkpoint.id = message->snapshot->id;
        checkpoint.index = message->snapshot->index;
        checkpoint.term = message->snapshot->term;
        checkpoint.size_bytes = message->snapshot->size_bytes;
        checkpoint.never_written = message->snapshot->never_written;
        checkpoint.configuration = binary(&peers->configuration);
        group.checkpoint = &checkpoint;
    }
    nk_buf_clear(&peers->members_bytes);
    if (message->members != NULL) {
        raft_configuration_encode(message->members, &peers->members_bytes);
        group.members = binary(&peers->members_bytes);
    }
    pack_entries(peers, shard, message);
    group.entries = binary(&peers->entry_records);
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_GROUP;
    packed.group = &group;
    queue_message(peers, peer, &packed);
}

/* ---- Sending ---- */

void peers_send_membership(struct peers *peers, uint64_t store,
                           const Norikv__Internal__V1__MembershipMessage *message)
{
    struct peer *peer = find_peer(peers, store);
    if (peer != NULL) {
        Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
        packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_MEMBERSHIP;
        packed.membership = (Norikv__Internal__V1__MembershipMessage *)message;
        queue_message(peers, peer, &packed);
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

static void queue_message(struct peers *peers, struct peer *peer,
                          Norikv__Internal__V1__PeerMessage *message)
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
    peer_stream_add(peer->stream, message);
}

/* Sends a frame and empties its buffer. Returns false, and keeps the frame, if the transport is
 * full. Any other failure counts as a loss. */
static bool transmit(struct peers *peers, nk_peer link, struct nk_buf *frame)
{
    const struct nk_net *net = &peers->env->net;
    enum nk_err err = net->ops->send(net->ctx, link, nk_buf_bytes(frame));
    if (err == NK_BUSY) {
        return false;
    }
    peers->sent_bytes += err == NK_OK ? frame->size : 0;
    nk_buf_clear(frame);
    return true;
}

/* Completes peers->outgoing with a header. */
static void seal_frame(struct peers *peers, struct peer *peer, const struct liveness_header *header,
                       Norikv__Internal__V1__PeerFrame *part)
{
    struct nk_buf *frame = &peers->outgoing;
    part->from = header->from;
    part->to = header->to;
    part->from_incarnation = header->from_incarnation;
    part->to_incarnation = header->to_incarnation;
    part->stream = header->stream;
    part->number = header->number;
    part->received = header->received;
    part->adaptive = true;

    /* A fenced store sends only its lineage. Version 0.5 ignores a frame without an incarnation. */
    struct lineage_header lineage = lineage_send(peers->lineage, peer->store, now_ms(peers));
    if (lineage.fenced) {
        nk_buf_clear(frame);
        part->from_incarnation = 0;
        part->n_messages = 0;
    }
    append_lineage(frame, &lineage);
    nk_frame_add(frame, &part->base);
    nk_frame_seal(frame, NK_FRAME_PEER);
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

/* Queues a heartbeat in the stream, or sends a copy of it over the express link. */
static void send_heartbeat(struct peers *peers, struct peer *peer,
                           const struct liveness_heartbeat *from, bool express)
{
    Norikv__Internal__V1__PeerHeartbeat heartbeat = NORIKV__INTERNAL__V1__PEER_HEARTBEAT__INIT;
    heartbeat.number = from->number;
    heartbeat.sent_ms = from->sent_ms;
    heartbeat.receives_from_peer = from->receives_from_peer;
    heartbeat.disk_room = peers->state.disk_state;
    heartbeat.penalty = peers->state.penalty;
    heartbeat.fitting_bytes = peers->state.replica_capacity_bytes;
    heartbeat.registry_recovery = peers->state.registry.recovery;
    heartbeat.registry_index = peers->state.registry.index;
    heartbeat.leader_count = peers->state.leader_count;
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_HEARTBEAT;
    packed.heartbeat = &heartbeat;
    if (express) {
        send_express(peers, peer, peer->express.link.number, &packed);
    } else {
        queue_message(peers, peer, &packed);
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
        queue_message(peers, peer, &packed);
    }
}

static void queue_liveness(struct peers *peers, const struct liveness_message *message)
{
    struct peer *peer = find_peer(peers, message->store);
    struct express *express = &peer->express;
    switch (message->type) {
    case LIVENESS_MESSAGE_EMPTY:
        peer->frame_due = true;
        break;
    case LIVENESS_MESSAGE_HEARTBEAT:
        send_heartbeat(peers, peer, &message->u.heartbeat, false);

        /* If the window is full, an empty frame still reveals a loss to the peer. */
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

/* Sends a copy of a new heartbeat, or an acknowledgment, if the stream might delay it.
 *
 * Nothing bypasses a link that has not been shown to carry data. Otherwise, the leaders on this
 * host would keep their followers while no entry can reach them. */
static void flush_express(struct peers *peers, struct peer *peer)
{
    struct express *express = &peer->express;
    bool heartbeat_queued = express->heartbeat_queued;
    express->heartbeat_queued = false;
    if (!peer->adaptive || !peer_stream_carries_data(peer->stream) ||
        NK_BUG_INJECTED(no_express_heartbeats)) {
        return;
    }
    bool backlog = peer_stream_has_backlog(peer->stream);
    bool established = express->link.established;
    if (heartbeat_queued && (backlog || express->replies_late || !established)) {
        send_heartbeat(peers, peer, &express->heartbeat, true);
        if (express->waiting_since_ms == 0) {
            express->waiting_since_ms = now_ms(peers);
        }
    } else if (peer->acknowledgment_due && backlog && established) {
        send_express(peers, peer, express->link.number, NULL);
    }
}

/* Sends as much of the queue as the window allows, and at least one frame if one is due. */
static void flush_stream(struct peers *peers, struct peer *peer)
{
    if (peer->rejected.size > 0 && !transmit(peers, peer->link.number, &peer->rejected)) {
        return;
    }
    while (peer_stream_take(peer->stream, &peers->outgoing) || peer->frame_due ||
           peer->acknowledgment_due) {
        peer->frame_due = false;
        peer->acknowledgment_due = false;
        Norikv__Internal__V1__PeerFrame part = NORIKV__INTERNAL__V1__PEER_FRAME__INIT;
        struct liveness_header header;
        if (liveness_send(peers->liveness, peer->store, &header)) {
            part.acknowledge = peer_stream_track(peer->stream, header.number, peers->outgoing.size,
                                                 nk_mono_us(&peers->env->clock));
        } else {
            /* The incarnation of the peer is unknown, so only the header may be sent. */
            nk_buf_clear(&peers->outgoing);
        }
        seal_frame(peers, peer, &header, &part);
        if (!transmit(peers, peer->link.number, &peers->outgoing)) {
            nk_buf_append(&peer->rejected, nk_buf_bytes(&peers->outgoing));
            nk_buf_clear(&peers->outgoing);
            return;
        }
    }
}

/* A single slow peer does not count, because a quorum can do without it. */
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

static void track_saturation(struct peers *peers)
{
    uint64_t now = now_ms(peers);
    uint64_t elapsed_ms = nk_min_u64(now - peers->flushed_ms, peers->config->raft.heartbeat_ms);
    peers->flushed_ms = now;
    if (all_links_saturated(peers)) {
        peers->saturation_ms = nk_min_u64(peers->saturation_ms + elapsed_ms, SATURATION_LIMIT_MS);
    } else {
        peers->saturation_ms -= nk_min_u64(peers->saturation_ms, SATURATION_DECAY * elapsed_ms);
    }
    peers->saturated = peers->saturation_ms == SATURATION_LIMIT_MS ||
                       (peers->saturated && peers->saturation_ms > 0);
    condition_observe(&peers->recent_saturation, now * NK_US_PER_MS, peers->saturated);
}

enum peers_saturation peers_saturation(const struct peers *peers)
{
    return peers->saturated                                 ? PEERS_SATURATED
           : condition_is_active(&peers->recent_saturation) ? PEERS_RECENTLY_SATURATED
                                                            : PEERS_NOT_SATURATED;
}

void peers_flush(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        flush_express(peers, peers->list[i]);
        flush_stream(peers, peers->list[i]);
    }
    track_saturation(peers);
}

uint64_t peers_sent_bytes(const struct peers *peers)
{
    return peers->sent_bytes;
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

bool peers_is_reachable(const struct peers *peers, uint64_t store)
{
    return liveness_is_receiving(peers->liveness, store, now_ms(peers));
}

void peers_set_local_state(struct peers *peers, struct peers_state state)
{
    peers->state = state;
}

bool peers_state_of(const struct peers *peers, uint64_t store, struct peers_state *out_state)
{
    const struct peer *peer = find_peer(peers, store);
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
    struct peers_state state;
    for (size_t i = 0; i < peers->count; i++) {
        if (peers_state_of(peers, peers->list[i]->store, &state) && state.penalty < lowest) {
            lowest = state.penalty;
        }
    }
    return lowest;
}

bool peers_any_disk_restricted(const struct peers *peers)
{
    bool lack = false;
    for (size_t i = 0; i < peers->count && !lack; i++) {
        const struct peer *peer = peers->list[i];
        lack = peer->state.disk_state != 0 && peers_is_reachable(peers, peer->store);
    }
    return lack;
}

bool peers_is_slow(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = find_peer(peers, store);
    return peer != NULL && condition_is_active(&peer->late);
}

uint32_t peers_slow_count(const struct peers *peers)
{
    uint32_t count = 0;
    for (size_t i = 0; i < peers->count; i++) {
        count += condition_is_active(&peers->list[i]->late);
    }
    return count;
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
    const struct peer *peer = find_peer(peers, store);
    if (peer == NULL || !peers_is_reachable(peers, store)) {
        return 0;
    }
    return peer_stream_available_window(peer->stream);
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

/* ---- Lifecycle ---- */

void peers_open(const struct nk_service_context *context, const struct identity *identity,
                uint32_t support_ms_last, struct peers **out_peers)
{
    struct peers *peers = nk_alloc_zero(1, sizeof *peers);
    peers->env = context->env;
    peers->config = context->config;
    peers->bus = context->bus;
    peers->store = identity->store;
    nk_arena_init(&peers->arena, 64 * NK_KIB, FRAME_MEMORY_MAX);
    struct liveness_options options = {
        .store = identity->store,
        .incarnation = identity->incarnation,
        .heartbeat_ms = context->config->raft.heartbeat_ms,
        .support_ms = context->config->raft.election_timeout_min_ms,
        .support_ms_last = support_ms_last,
        .lease_ms = context->config->raft.lease_ms,
    };
    peers->ticked_ms = now_ms(peers);
    liveness_open(&options, peers->ticked_ms, &peers->liveness);
    *out_peers = peers;
}

void peers_close(struct peers **peers_p)
{
    struct peers *peers = *peers_p;
    if (peers == NULL) {
        return;
    }
    for (size_t i = 0; i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        peer_link_close(&peer->link, &peers->env->net);
        close_express(peers, peer);
        peer_stream_free(&peer->stream);
        nk_buf_deinit(&peer->rejected);
        nk_free(peer);
    }
    liveness_close(&peers->liveness);
    nk_arena_deinit(&peers->arena);
    nk_buf_deinit(&peers->configuration);
    nk_buf_deinit(&peers->members_bytes);
    nk_buf_deinit(&peers->entry_records);
    nk_buf_deinit(&peers->outgoing);
    nk_free(peers->entries);
    nk_free(peers->list);
    nk_free(peers);
    *peers_p = NULL;
}

struct liveness *peers_liveness(const struct peers *peers)
{
    return peers->liveness;
}
