#pragma once

/* Store liveness: detects lost frames between nodes, and tracks which nodes support each other and
 * for how long.
 *
 * A node that supports a peer guarantees that none of its replicas that follow a leader on that
 * peer will help to elect another leader. One heartbeat per pair of nodes thus serves all the Raft
 * groups that they share, and an idle group sends no messages. The design follows CockroachDB's
 * store liveness and leader leases. The protocol is specified in PROTOCOL.md.
 *
 * The library performs no I/O and uses no clocks, threads or global variables. The caller, referred
 * to as the host, passes in `now_ms`, which must never decrease and must keep advancing while the
 * machine is suspended. An instance may be used by one thread at a time. */

#include "common/base/err.h"
#include "common/base/text.h"

struct liveness_options {
    /* The nonzero ID of this node's data directory. */
    uint64_t store;

    /* A positive number that the host increments and persists at every start, before it calls
     * liveness_open. */
    uint64_t incarnation;
    uint32_t heartbeat_ms;

    /* How long support lasts after a heartbeat arrives. This is raft.election_timeout_min_ms. */
    uint32_t support_ms;

    /* The value of `support_ms` in the previous run, or 0 for a new store. */
    uint32_t support_ms_last;

    /* The lease duration. It must be at least 3 * heartbeat_ms and at most 90% of `support_ms`. */
    uint32_t lease_ms;
};

/* The header of every frame between two nodes. Both directions share the stream number, and each
 * side numbers its own frames from 1 within a stream. */
struct liveness_header {
    /* The store IDs of the sender and the receiver. */
    uint64_t from;
    uint64_t to;
    uint64_t from_incarnation;

    /* The receiver's incarnation, or 0 if the sender does not know it yet. */
    uint64_t to_incarnation;
    uint64_t stream;

    /* The frame number, or 0 if the sender does not know the receiver's incarnation yet. */
    uint64_t number;

    /* The highest frame number that the sender has received in this stream. The host uses it for
     * flow control. */
    uint64_t received;
};

struct liveness_heartbeat {
    /* A sequence number that is shared by the heartbeats to all peers. */
    uint64_t number;

    /* The send time according to the sender's clock. The receiver echoes this value without
     * interpreting it. */
    uint64_t sent_ms;

    /* False if the sender has not recently received a frame from the receiver. */
    bool receives_from_peer;

    /* Set if this heartbeat is a duplicate that was sent over a second connection in order to
     * bypass a backlog on the main connection. */
    bool express;
};

struct liveness_heartbeat_reply {
    /* The number and send time of the heartbeat, echoed unchanged. */
    uint64_t number;
    uint64_t sent_ms;

    /* The epoch in which the sender of the reply supports the receiver. */
    uint64_t epoch;

    /* How long the support lasts, measured from the arrival of the heartbeat. */
    uint32_t support_duration_ms;

    /* The time since the oldest leader lease on the sending node expired, or 0 if no lease has
     * expired. Every established leader on that node is guaranteed to have still been the leader
     * `lapse_ms` before this reply was created. Followers use the value to bound the staleness of
     * their reads. */
    uint32_t lapse_ms;

    /* Set if this is the reply to an express heartbeat. Like the heartbeat, the reply is sent over
     * the second connection. */
    bool express;
};

/* A peer's support for this node, according to its latest heartbeat reply. */
struct liveness_support {
    /* The support epoch, or 0 if the peer has never replied. */
    uint64_t epoch;

    /* The number of the latest acknowledged heartbeat. */
    uint64_t heartbeat;

    /* The time at which leases that are based on this support expire. */
    uint64_t until_ms;

    /* Whether local leaders may count the peer toward the quorum that they need to remain leaders.
     * This is true until `until_ms`, and remains true afterward as long as heartbeats from the peer
     * keep arriving. */
    bool active;

    /* `ordered_heartbeat` is the number of the latest heartbeat whose reply arrived in order with
     * the Raft messages, which excludes express replies. `fresh_ms` is the send time of that
     * heartbeat minus the reply's `lapse_ms`. Both are used for follower reads. */
    uint64_t ordered_heartbeat;
    uint64_t fresh_ms;
};

/* An event concerning a peer. The host delivers it to every group that has a replica on that
 * peer. */
enum liveness_event_type {
    /* This node no longer supports the peer. Local replicas that followed a leader on the peer must
     * forget that leader and may start an election. */
    LIVENESS_SUPPORT_GIVEN_ENDED,
    /* The peer's support for this node ended or changed its epoch. Local leaders must check that a
     * quorum still supports them. */
    LIVENESS_SUPPORT_RECEIVED_ENDED,
    /* Frames were lost, or the peer restarted. Local followers of leaders on the peer discard the
     * last commit index and request an append. Local leaders treat all appends in flight to the
     * peer as lost. */
    LIVENESS_STREAM_BEGAN,
};

struct liveness_event {
    enum liveness_event_type type;
    uint64_t store;
};

enum liveness_message_type {
    /* The host must send a frame now, even if it has no body. */
    LIVENESS_MESSAGE_EMPTY,
    LIVENESS_MESSAGE_HEARTBEAT,
    LIVENESS_MESSAGE_HEARTBEAT_REPLY,
};

struct liveness_message {
    enum liveness_message_type type;
    uint64_t store;
    union {
        struct liveness_heartbeat heartbeat;
        struct liveness_heartbeat_reply reply;
    } u;
};

/* The output of a call. The host must do the following, in order:
 *
 *   1. Handle the events in order, before it processes anything else, including the rest of the
 *      current frame.
 *   2. Send the messages. Before a heartbeat or a reply is sent to a peer, local leaders must send
 *      any new commit index to their followers on that peer. All messages to a peer,
 *      including Raft messages, must be sent in the order in which they were produced.
 *
 * The pointers are valid until the next call that returns a liveness_ready. */
struct liveness_ready {
    const struct liveness_event *events;
    size_t event_count;
    const struct liveness_message *messages;
    size_t message_count;
};

struct liveness;

/* Creates an instance without peers. The caller must release it with liveness_close. */
void liveness_open(const struct liveness_options *options, uint64_t now_ms,
                   struct liveness **out_liveness);
void liveness_close(struct liveness **liveness);

/* ---- Peers ---- */

/* Adds a peer and makes the next tick due immediately, so that the peer is contacted. `store` must
 * not be the local store or an existing peer. Unless documented otherwise, the functions below
 * assert that `store` is a peer. */
void liveness_add_peer(struct liveness *liveness, uint64_t store);

/* ---- Frames ---- */

/* Builds the header of the next frame to the peer. This consumes a frame number even if the
 * transport drops the frame. Returns false if the peer's incarnation is unknown. The frame must
 * then be sent without its body, and a new stream begins when the peer responds. */
bool liveness_send(struct liveness *liveness, uint64_t store, struct liveness_header *out_header);

/* Processes the untrusted header of a received frame. Returns true if the host should process the
 * body and the `received` field, or false if it must discard the frame. */
bool liveness_receive(struct liveness *liveness, const struct liveness_header *header,
                      uint64_t now_ms, struct liveness_ready *out_ready);

/* Returns the header for an express frame. Express frames carry duplicates of heartbeats, and the
 * replies to them, over a second connection in order to bypass a backlog. They have no frame
 * number. */
struct liveness_header liveness_express_header(const struct liveness *liveness, uint64_t store);

/* Returns whether the body of an express frame may be processed. The frame is accepted only if the
 * incarnations in its header match the current incarnations of both nodes. An express frame never
 * starts a new stream. */
bool liveness_receive_express(struct liveness *liveness, const struct liveness_header *header,
                              uint64_t now_ms);

/* Returns the number of the current stream, or 0 if no stream has begun or `store` is not a
 * peer. */
uint64_t liveness_stream(const struct liveness *liveness, uint64_t store);

/* Processes a heartbeat from a frame whose header was accepted. `now_ms` must have been read after
 * the frame was received. */
void liveness_receive_heartbeat(struct liveness *liveness, uint64_t store,
                                const struct liveness_heartbeat *heartbeat, uint64_t now_ms,
                                struct liveness_ready *out_ready);

/* Processes a heartbeat reply from a frame whose header was accepted. The host must then notify the
 * leaders that are waiting for support or for the confirmation of a read. */
void liveness_receive_heartbeat_reply(struct liveness *liveness, uint64_t store,
                                      const struct liveness_heartbeat_reply *reply, uint64_t now_ms,
                                      struct liveness_ready *out_ready);

/* ---- Timers ---- */

/* Expires support and sends the heartbeats that are due. The host calls this at or after
 * liveness_next_tick_ms, once it has processed all received frames. If it cannot process them all
 * first, it sets `frames_pending`. Support for peers is then extended by up to support_ms, because
 * a heartbeat may be among the pending frames. */
void liveness_tick(struct liveness *liveness, uint64_t now_ms, bool frames_pending,
                   struct liveness_ready *out_ready);
uint64_t liveness_next_tick_ms(const struct liveness *liveness);

/* Records that this node did not run for `paused_ms`, which postpones the end of its support for
 * the peers and may start a backoff. The host calls this before the tick that follows the pause,
 * because the heartbeats that were sent in the meantime may not have been received yet. */
void liveness_record_pause(struct liveness *liveness, uint64_t paused_ms, uint64_t now_ms);

/* ---- Queries for Raft groups ---- */

/* Returns the epoch of this node's support for the peer. Starts the support if necessary, but does
 * not extend existing support. A follower calls this when it accepts an append. Epochs are nonzero
 * and increase, even across restarts. */
uint64_t liveness_give_support(struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* Returns the peer's support for this node, or a zeroed struct if `store` is not a peer.
 *
 * A local leader may rely on its follower on the peer until `until_ms`, provided that `epoch`
 * equals the epoch in that follower's append replies. A local follower of a leader on the peer is
 * up to date as of `fresh_ms` once it has applied the leader's last commit index. */
struct liveness_support liveness_received_support(const struct liveness *liveness, uint64_t store);

/* Returns the smallest recent round-trip time of a heartbeat to the peer. Returns 0 before the
 * first reply, and for a store that is not a peer. */
uint64_t liveness_round_trip_ms(const struct liveness *liveness, uint64_t store);

/* Returns the extra time that is added to all timeouts for the peer to account for network latency.
 * It is twice the round-trip time, because TCP needs that long to retransmit a lost packet. The
 * result is 0 on a LAN. */
uint64_t liveness_allowance_ms(const struct liveness *liveness, uint64_t store);

/* Returns the extra time for which this node waits for any silent peer, because this node or a peer
 * was recently paused. The result is 0 in a calm cluster, and at most three times `support_ms`. */
uint64_t liveness_backoff_ms(const struct liveness *liveness);

/* Returns the end of the waiting period after a restart. Until then, local replicas must not vote,
 * grant pre-votes, campaign or accept a leadership transfer. */
uint64_t liveness_votes_from_ms(const struct liveness *liveness);

/* Returns the number of the latest heartbeat. A read that arrives now is confirmed by replies to
 * later heartbeats. */
uint64_t liveness_last_heartbeat(const struct liveness *liveness);

/* Estimates how long the peer takes to reply to a heartbeat. The result is the round-trip time, or
 * the time for which a reply has been outstanding if that is much longer. */
uint64_t liveness_reply_delay_ms(const struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* Requests a heartbeat to confirm a linearizable read. It is sent immediately, or as soon as the
 * heartbeat in flight is acknowledged. */
void liveness_request_heartbeat(struct liveness *liveness, uint64_t store, uint64_t now_ms,
                                struct liveness_ready *out_ready);

/* ---- Queries for the host ---- */

/* Returns the time at which the last frame from the peer arrived or, before the first frame, at
 * which the peer was added. Returns 0 if `store` is not a peer. */
uint64_t liveness_last_received_ms(const struct liveness *liveness, uint64_t store);

/* Returns whether a frame was received from the peer within the last `lease_ms` plus
 * liveness_allowance_ms() and liveness_backoff_ms(). */
bool liveness_is_receiving(const struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* Appends a one-line description of the peer's state, for traces and script tests. */
void liveness_describe(const struct liveness *liveness, uint64_t store, struct nk_text *out);
