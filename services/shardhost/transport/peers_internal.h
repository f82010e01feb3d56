#pragma once

/* The state of the peer transport, and the functions that are shared by the files that implement
 * peers.h. No other file may include this header. */

#include "common/base/arena.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "services/shardhost/store/condition.h"
#include "services/shardhost/transport/peer_link.h"
#include "services/shardhost/transport/peer_stream.h"
#include "services/shardhost/transport/peers.h"
#include "services/shardhost/transport/raft_codec.h"

/* The latest process that sent frames for a store without being admitted. */
struct claimant {
    /* Both are 0 if there is no such process. */
    uint64_t incarnation;
    uint64_t run;

    /* The link over which its latest frame arrived. */
    nk_peer link;

    /* The time of its first frame, and the number of the last heartbeat sent before that frame. */
    uint64_t since_ms;
    uint64_t heartbeat;
    bool logged;
};

/* A second connection to a peer. Copies of heartbeats are sent over it, so that they are not
 * delayed by a backlog on the main connection. */
struct express {
    struct peer_link link;

    /* When the oldest unacknowledged heartbeat was sent on this connection, or 0 if no heartbeat is
     * unacknowledged. */
    uint64_t waiting_since_ms;

    /* The latest heartbeat in the stream, whether it was queued in this event loop iteration, and
     * whether the reply to the previous heartbeat was still outstanding at that time. */
    struct liveness_heartbeat heartbeat;
    bool heartbeat_queued;
    bool replies_late;
};

struct peer {
    uint64_t store;

    /* Empty after peers_disconnect. */
    char address[NK_ADDRESS_BYTES_MAX + 1];

    /* Set if peers_request_heartbeat has requested a heartbeat. */
    bool heartbeat_requested;

    struct peer_link link;
    struct peer_stream *stream;
    struct express express;

    /* When the link was opened or last delivered an acknowledgment, excluding pauses of this
     * host. */
    uint64_t alive_ms;

    /* Links the peer into peers.unflushed. */
    struct nk_list unflushed;

    /* Set if a frame must be sent in this event loop iteration, even if it has no body. */
    bool frame_due;

    /* A frame that could not be sent because the transport's buffer was full. It is retried before
     * any other frame rather than dropped, because a large value would never arrive if one of its
     * fragments were dropped on every attempt. */
    struct nk_buf blocked_frame;

    /* Set if the peer has requested an acknowledgment that has not been sent. */
    bool acknowledgment_due;

    /* The address last passed to peers_connect, and the address at which an admitted process last
     * responded to a heartbeat. `address` is one of the two. */
    char announced_address[NK_ADDRESS_BYTES_MAX + 1];
    char proven_address[NK_ADDRESS_BYTES_MAX + 1];
    struct claimant claimant;

    /* The state that the peer last reported. */
    struct peers_state state;
    bool state_known;

    /* The encoded state that this host last reported to the peer, and the stream of that report. */
    struct nk_buf sent_state;
    uint64_t sent_state_stream;

    /* The incarnation that sent the last frame. */
    uint64_t incarnation;

    /* The times at which the peer returned from its last two failures of each kind, or 0. */
    struct {
        uint64_t last_ms;
        uint64_t previous_ms;
    } failures[PEERS_FAILURE_COUNT];

    /* Active while the peer's acknowledgments are slow. */
    struct condition slow;

    /* Whether the peer's current incarnation has replied to a heartbeat. */
    bool replied;

    /* The time and the stream of the last probe that was sent to the peer. */
    uint64_t probe_sent_us;
    uint64_t probe_stream;

    /* Whether that probe awaits its response, and whether peers_probe_links has sent it. */
    bool probe_pending;
    bool probe_urgent;
    uint64_t full_probe_due_us;

    /* The time and the stream of the last frame that filled at least one packet. */
    uint64_t large_frame_us;
    uint64_t large_frame_stream;

    /* The peer's current incarnation has exchanged large frames with this host at or after this
     * time. The value is 0 until a probe has completed. */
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

    /* A scratch buffer for the encoding of `state`. */
    struct nk_buf packed_state;

    /* The size of a frame that fills at least one packet, or 0 before the first probe. */
    size_t large_frame_bytes;

    /* The time of the last peers_tick. */
    uint64_t ticked_ms;

    /* The state of peers_track_saturation, which last ran at `flushed_ms`. */
    uint64_t saturation_us;
    uint64_t catch_up_effect_end_ms;
    uint64_t flushed_ms;
    bool saturated;
    struct condition recent_saturation;

    struct liveness *liveness;
    struct lineage *lineage;
    uint64_t unadmitted_frames;

    /* Set if `heartbeat_requested` is set for any peer. */
    bool heartbeat_requested;

    /* The peers in ascending order of their store IDs. */
    struct peer **list;
    size_t count;
    size_t capacity;

    /* The peers that may have a frame to send. peers_flush visits only these peers. */
    struct nk_list unflushed;

    /* The number of peers whose `slow` condition is active. */
    uint32_t slow_count;

    /* The output of the last liveness call, and how much of it peers_next has consumed. */
    struct liveness_ready ready;
    size_t events_taken;
    size_t messages_taken;

    /* Set if PEERS_BEFORE_HEARTBEAT has been returned for the next liveness message. */
    bool before_heartbeat_returned;

    /* The peer whose heartbeat response has yet to be reported, or 0. */
    uint64_t acknowledged_store;

    /* The frame being processed, or NULL. It is allocated in `arena`. */
    Norikv__Internal__V1__PeerFrame *frame;

    /* The store that sent that frame, and the link on which it arrived. */
    uint64_t frame_store;
    nk_peer frame_link;

    /* The number of messages in `frame` that have been consumed. */
    size_t frame_taken;
    struct nk_arena arena;

    struct raft_codec codec;

    /* The frame that is being sent. */
    struct nk_buf outgoing;
};

static inline uint64_t peers_now_ms(const struct peers *peers)
{
    return nk_mono_us(&peers->env->clock) / NK_US_PER_MS;
}

/* ---- peers.c ---- */

/* Returns the peer with this store ID, or NULL. */
struct peer *peers_find(const struct peers *peers, uint64_t store);

/* Makes the next peers_flush visit the peer. Call it whenever a frame may have become due. */
void peers_schedule_flush(struct peers *peers, struct peer *peer);

/* Returns whether the admitted process of the peer is alive (lineage_is_alive). */
bool peers_process_is_alive(const struct peers *peers, const struct peer *peer);

/* Returns how long an established link may go without a response. */
uint64_t peers_link_timeout_ms(const struct peers *peers, const struct peer *peer);

/* Returns the amount by which timeouts for this peer are extended to account for its round-trip
 * time. */
uint64_t peers_allowance_ms(const struct peers *peers, const struct peer *peer);

/* ---- peers_connect.c ---- */

/* Moves links to their announced addresses and replaces unresponsive links. */
void peers_check_links(struct peers *peers);

/* Extends the link timeouts after this process was paused, because silence during the pause does
 * not indicate a broken link. `now` is in milliseconds. */
void peers_compensate_for_pause(struct peers *peers, uint64_t now);

/* Records the time since the peer's last acknowledgment. Heartbeats are sent at fixed intervals, so
 * a long gap means that frames were delayed or lost. A high but constant latency does not cause a
 * gap, and neither does a backlog that is being drained steadily. */
void peers_record_acknowledgment_gap(struct peers *peers, struct peer *peer);

void peers_clear_slow_condition(struct peers *peers, struct peer *peer);

/* ---- peers_lineage.c ---- */

/* Returns whether the frame may be passed on to liveness. */
bool peers_admit_frame(struct peers *peers, nk_peer link, const struct nk_frame_identity *identity,
                       const Norikv__Internal__V1__PeerFrame *frame);

/* Notifies an unadmitted process (struct claimant) that it is a duplicate, if the store's admitted
 * process has responded to a heartbeat that was sent after the unadmitted process appeared. If the
 * notification is lost, it is repeated after the duplicate's next frame. */
void peers_reject_duplicate(struct peers *peers, struct peer *peer);

/* Adds the lineage header to an outgoing frame. */
void peers_append_lineage(struct nk_buf *frame, const struct lineage_header *header);

/* ---- peers_send.c ---- */

/* These functions queue a copy of a message in the peer's stream. */
void peers_queue_message(struct peers *peers, struct peer *peer,
                         Norikv__Internal__V1__PeerMessage *message);
void peers_queue_liveness(struct peers *peers, const struct liveness_message *message);

/* ---- peers_probe.c ---- */

/* Queues the periodic probe early, so that it shares a frame with the heartbeat that has just been
 * queued. Does nothing unless the previous probe has completed in the current stream. */
void peers_probe_with_heartbeat(struct peers *peers, struct peer *peer);

/* Sends the periodic probe to the peer if it is due. */
void peers_probe_if_due(struct peers *peers, struct peer *peer);

void peers_receive_probe(struct peers *peers, uint64_t from,
                         const Norikv__Internal__V1__PeerProbe *probe);

/* ---- peers_status.c ---- */

/* Updates the result of peers_saturation. Call it after every flush. */
void peers_track_saturation(struct peers *peers);
