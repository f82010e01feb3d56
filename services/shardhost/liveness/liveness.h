#pragma once

/* Store liveness: detects lost frames between nodes, and tracks which nodes support each other and
 * for how long.
 *
 * A node that supports a peer promises that none of its replicas that follow a leader on that peer
 * will help to elect another leader. One heartbeat per pair of nodes thus serves all the Raft
 * groups that they share, and an idle group sends no messages. The design follows CockroachDB's
 * store liveness and leader leases. Labels such as "P2" refer to the rules in PROTOCOL.md.
 *
 * The library performs no I/O and uses no clocks, threads or global variables. The caller, referred
 * to as the host, passes in `now_ms`, which must never decrease and must keep advancing while the
 * machine is suspended (P6). An instance may be used by one thread at a time. */

#include "common/base/err.h"
#include "common/base/text.h"

struct liveness_options {
    /* The nonzero ID of this node's data directory. */
    uint64_t store;

    /* A positive number that the host increments and persists at every start, before it calls
     * liveness_open (L1). */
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

    /* This is 0 if the sender does not know the receiver's incarnation yet. */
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

    /* The time on the sender's clock, which the receiver only echoes. */
    uint64_t sent_ms;

    /* False if the sender has not recently received a frame from the receiver (P1). */
    bool receives_from_peer;

    /* Set on a copy that bypassed the stream (L7). */
    bool express;

    /* Set if the sender runs release 0.5, which ignores `lapse_ms` in replies. */
    bool ignores_lapse;
};

struct liveness_heartbeat_reply {
    /* The number and send time of the heartbeat, echoed unchanged. */
    uint64_t number;
    uint64_t sent_ms;

    /* The epoch in which the sender of the reply supports the receiver. */
    uint64_t epoch;

    /* How long the support lasts, measured from the arrival of the heartbeat. */
    uint32_t support_duration_ms;

    /* Every established leader on the sender was certainly still the leader this long before the
     * reply was produced. It is 0 if all of them held their leases (R3). */
    uint32_t lapse_ms;

    /* Set on the reply to an express heartbeat. It also bypasses the stream. */
    bool express;
};

/* A peer's support for this node, according to its latest heartbeat reply. */
struct liveness_support {
    /* The support epoch, or 0 if the peer has never replied. */
    uint64_t epoch;

    /* The number of the latest acknowledged heartbeat. */
    uint64_t heartbeat;

    /* Leases may rely on the support until this time (P4). */
    uint64_t until_ms;

    /* Whether the support still counts toward a leader's quorum. It does until `until_ms`, and
     * after that for as long as the peer's heartbeats keep arriving (P9). */
    bool active;

    /* The latest heartbeat that was acknowledged within the stream, and the time at which it was
     * sent minus the reply's `lapse_ms` (R3). */
    uint64_t ordered_heartbeat;
    uint64_t fresh_ms;
};

/* An event concerning a peer. The host delivers it to every group that has a replica on that
 * peer. */
enum liveness_event_type {
    /* This node no longer supports the peer (P3). Local replicas that followed a leader on the peer
     * lose their leader. */
    LIVENESS_SUPPORT_GIVEN_ENDED,
    /* The peer's support for this node ended or changed its epoch. Local leaders must check that a
     * quorum still supports them (G5). */
    LIVENESS_SUPPORT_RECEIVED_ENDED,
    /* Frames were lost, or the peer restarted (L5). Local followers of leaders on the peer discard
     * the last commit index and request an append. Local leaders treat all appends in flight to the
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
 *      any new commit index to their followers on that peer (G11). All messages to a peer,
 *      including Raft messages, must be sent in the order in which they were produced.
 *
 * The pointers are valid until the next call that returns a ready. */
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

/* Reports that the peer has left the cluster. If it ran release 0.5, it no longer forces the
 * leaders here to hold a lease (P9), unless it sends another heartbeat. */
void liveness_retire_peer(struct liveness *liveness, uint64_t store);

/* ---- Frames ---- */

/* Builds the header of the next frame to the peer. This consumes a frame number even if the
 * transport drops the frame (L4). Returns false if the peer's incarnation is unknown. The frame
 * must then be sent without its body, and a new stream begins when the peer responds. */
bool liveness_send(struct liveness *liveness, uint64_t store, struct liveness_header *out_header);

/* Processes the untrusted header of a received frame. Returns true if the host should process the
 * body and the `received` field, or false if it must discard the frame. */
bool liveness_receive(struct liveness *liveness, const struct liveness_header *header,
                      uint64_t now_ms, struct liveness_ready *out_ready);

/* Returns the header of an express frame, which has no number and carries only copies of heartbeats
 * and the replies to them (L7). */
struct liveness_header liveness_express_header(const struct liveness *liveness, uint64_t store);

/* Returns whether the body of an express frame may be processed. The frame is accepted only between
 * the incarnations that the stream has established, and it never begins a stream. */
bool liveness_receive_express(struct liveness *liveness, const struct liveness_header *header,
                              uint64_t now_ms);

/* Returns the number of the current stream, or 0 if no stream has begun or `store` is not a
 * peer. */
uint64_t liveness_stream(const struct liveness *liveness, uint64_t store);

/* Processes a heartbeat from a frame whose header was accepted. `now_ms` must have been read after
 * the frame was received (P2). */
void liveness_receive_heartbeat(struct liveness *liveness, uint64_t store,
                                const struct liveness_heartbeat *heartbeat, uint64_t now_ms,
                                struct liveness_ready *out_ready);

/* Processes a heartbeat reply from a frame whose header was accepted. The host must then notify the
 * leaders that are waiting for support (G4) or for the confirmation of a read (R2). */
void liveness_receive_heartbeat_reply(struct liveness *liveness, uint64_t store,
                                      const struct liveness_heartbeat_reply *reply, uint64_t now_ms,
                                      struct liveness_ready *out_ready);

/* ---- Timers ---- */

/* Expires support and sends the heartbeats that are due. The host calls this at or after
 * liveness_next_tick_ms, once it has processed all received frames. If it cannot process them all
 * first, it sets `frames_pending`. Support for peers is then extended by up to support_ms, because
 * a heartbeat may be among the pending frames (P3). */
void liveness_tick(struct liveness *liveness, uint64_t now_ms, bool frames_pending,
                   struct liveness_ready *out_ready);
uint64_t liveness_next_tick_ms(const struct liveness *liveness);

/* ---- Queries for Raft groups ---- */

/* Returns the epoch of this node's support for the peer. Starts the support if necessary, but does
 * not extend existing support (G2). A follower calls this when it accepts an append. Epochs are
 * nonzero and increase, even across restarts. */
uint64_t liveness_give_support(struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* Returns the peer's support for this node, or a zeroed struct if `store` is not a peer.
 *
 * A local leader may rely on its follower on the peer until `until_ms`, provided that `epoch`
 * equals the epoch in that follower's append replies (G3). A local follower of a leader on the peer
 * is up to date as of `fresh_ms` once it has applied the leader's last commit index (R3). */
struct liveness_support liveness_received_support(const struct liveness *liveness, uint64_t store);

/* Returns the smallest recent round-trip time of a heartbeat to the peer. Returns 0 before the
 * first reply, and for a store that is not a peer. */
uint64_t liveness_round_trip_ms(const struct liveness *liveness, uint64_t store);

/* Returns the time that is added to every timeout which depends on the peer: two round trips, which
 * is what TCP needs to deliver a lost packet. It is 0 on a LAN (P10). */
uint64_t liveness_allowance_ms(const struct liveness *liveness, uint64_t store);

/* Returns the time before which local replicas must not vote, grant pre-votes, campaign or accept a
 * leadership transfer (P5). */
uint64_t liveness_votes_from_ms(const struct liveness *liveness);

/* Returns the number of the latest heartbeat. A read that arrives now is confirmed by replies to
 * later heartbeats (R2). */
uint64_t liveness_last_heartbeat(const struct liveness *liveness);

/* Requests a heartbeat to confirm a linearizable read (R2). It is sent immediately, or as soon as
 * the heartbeat in flight is acknowledged. */
void liveness_request_heartbeat(struct liveness *liveness, uint64_t store, uint64_t now_ms,
                                struct liveness_ready *out_ready);

/* ---- Queries for the host ---- */

/* Returns the time at which the last frame from the peer arrived or, before the first frame, at
 * which the peer was added. Returns 0 if `store` is not a peer. */
uint64_t liveness_last_received_ms(const struct liveness *liveness, uint64_t store);

/* Returns whether a frame came from the peer within `lease_ms` plus its allowance (P1). */
bool liveness_is_receiving(const struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* Appends a one-line description of the peer's state, for traces and script tests. */
void liveness_describe(const struct liveness *liveness, uint64_t store, struct nk_text *out);
