#pragma once

/* Liveness between nodes as a function: which frames between two nodes were lost, which node
 * supports which, and for how long a leader may count on that.
 *
 * A node that supports a peer promises: no replica here that follows a leader there helps to elect
 * another one.  So the cost of liveness depends on the number of nodes, not on the number of Raft
 * groups, and an idle group sends nothing.  README.md has the protocol; comments here and in the
 * code name its rules (L1, P2 ...).
 *
 * No I/O, clock, thread, global or hidden randomness: the host passes `now_ms`, so the same calls
 * give the same results on every machine.  now_ms never goes back (asserted), and its clock also
 * runs while the machine is suspended (P6).
 *
 * The idea is that of CockroachDB's store liveness and fortified leader leases. */

#include "common/base/err.h"
#include "common/base/text.h"

struct liveness_options {
    uint64_t store;       /* id of this node's data directory; != 0 */
    uint64_t incarnation; /* > 0; raised durably at each start, before this call (L1) */
    uint32_t heartbeat_ms;
    uint32_t support_ms; /* how long support lasts after a heartbeat; election_timeout_min_ms */
    uint32_t support_ms_last; /* support_ms of the last start; 0: the store is new */
    uint32_t lease_ms;        /* <= 90 % of support_ms; >= 3 * heartbeat_ms */
};

/* What each frame between two nodes begins with.  Each side numbers its own frames from 1 in each
 * stream; both directions share the stream's number. */
struct liveness_header {
    uint64_t from; /* store ids */
    uint64_t to;
    uint64_t from_incarnation;
    uint64_t to_incarnation; /* 0: the sender does not know it */
    uint64_t stream;
    uint64_t number;   /* 0: of a sender that does not know the receiver's incarnation */
    uint64_t received; /* highest number received in this stream; it frees bytes in flight */
};

struct liveness_heartbeat {
    uint64_t number;  /* grows with each heartbeat of a node, to whichever peer */
    uint64_t sent_ms; /* clock of the sender; the receiver only returns it */
    bool hears_you; /* false: the sender has received nothing from the receiver for a while (P1) */

    /* Set on a copy that bypassed the stream (L7). */
    bool express;

    /* Set if the sender runs release 0.5, which ignores `lapse_ms` in replies. */
    bool ignores_lapse;
};

struct liveness_heartbeat_reply {
    uint64_t number; /* of the heartbeat */
    uint64_t sent_ms;
    uint64_t epoch;    /* in which the sender of the reply supports its receiver */
    uint32_t lasts_ms; /* how long, from the arrival of the heartbeat */

    /* Every established leader on the sender was certainly still the leader this long before the
     * reply was produced. It is 0 if all of them held their leases (R3). */
    uint32_t lapse_ms;

    /* Set on the reply to an express heartbeat. It also bypasses the stream. */
    bool express;
};

/* A peer's support for this node, as its newest heartbeat reply says. */
struct liveness_support {
    uint64_t epoch;     /* 0: no heartbeat has been answered */
    uint64_t heartbeat; /* number of the newest answered heartbeat */
    uint64_t until_ms;  /* a leader may count on the support before this time (P4) */

    /* Whether the support still counts toward a leader's quorum. It does until `until_ms`, and
     * after that for as long as the peer's heartbeats keep arriving (P9). */
    bool active;

    /* The newest heartbeat that was answered within the stream, and the time at which it was sent
     * minus the reply's `lapse_ms` (R3). */
    uint64_t ordered_heartbeat;
    uint64_t fresh_ms;
};

/* Events about a peer.  The host goes through the groups that share a replica with it. */
enum liveness_event_type {
    /* This node supports the peer no longer (P3): replicas that follow a leader there have no
     * leader now. */
    LIVENESS_SUPPORT_GIVEN_ENDED,
    /* The peer's support for this node ended or began a new epoch: leaders here check that
     * a quorum still supports them (G5). */
    LIVENESS_SUPPORT_RECEIVED_ENDED,
    /* Frames were lost, or the peer has restarted (L5): replicas that follow a leader there forget
     * the commit index that it told and ask it for an append; leaders here count what was in flight
     * to the peer as lost. */
    LIVENESS_STREAM_BEGAN,
};

struct liveness_event {
    enum liveness_event_type type;
    uint64_t store; /* of the peer */
};

enum liveness_message_type {
    LIVENESS_MESSAGE_EMPTY, /* no message: a frame leaves now, if need be without a body */
    LIVENESS_MESSAGE_HEARTBEAT,
    LIVENESS_MESSAGE_HEARTBEAT_REPLY,
};

struct liveness_message {
    enum liveness_message_type type;
    uint64_t store; /* of the peer that gets it */
    union {
        struct liveness_heartbeat heartbeat;
        struct liveness_heartbeat_reply reply;
    } u;
};

/* What the host has to do after a call, in this order:
 *   1. events: carry them out, in their order, before it processes anything else, also before the
 *      rest of a frame;
 *   2. messages: before a heartbeat or a reply, leaders here tell their followers on that peer the
 *      commit index, if it is new to them (G11).  Messages to one peer leave in the order in which
 *      they were produced, those of the groups included.
 * Borrowed until the next call that takes a ready. */
struct liveness_ready {
    const struct liveness_event *events;
    size_t event_count;
    const struct liveness_message *messages;
    size_t message_count;
};

struct liveness;

/* The caller closes. */
void liveness_open(const struct liveness_options *options, uint64_t now_ms,
                   struct liveness **out_liveness);
void liveness_close(struct liveness **liveness);

/* ---- Peers: named by their store ids ---- */

/* The next tick is due at once and greets the peer.  `store` is not a peer yet, nor this node
 * (asserted).  Calls that take a `store` assert that it is a peer, if they do not say otherwise. */
void liveness_add_peer(struct liveness *liveness, uint64_t store);

/* Reports that the peer has left the cluster. If it ran release 0.5, it no longer forces the
 * leaders here to hold a lease (P9), unless it sends another heartbeat. */
void liveness_retire_peer(struct liveness *liveness, uint64_t store);

/* ---- Frames ---- */

/* The header of the next frame to the peer, which uses up a number, whether the transport takes the
 * frame or not (L4).  False: the peer's incarnation is not known, so the frame leaves without a
 * body; what it would have carried is lost, and a stream begins when the peer is heard. */
bool liveness_send(struct liveness *liveness, uint64_t store, struct liveness_header *out_header);

/* Takes the header of a frame.  True: the host processes the body, and `received` counts.  False:
 * it drops both (L1 to L4).  Headers are not trusted; none causes an assertion. */
bool liveness_receive(struct liveness *liveness, const struct liveness_header *header,
                      uint64_t now_ms, struct liveness_ready *out_ready);

/* Returns the header of an express frame, which has no number and carries only copies of heartbeats
 * and the replies to them (L7). */
struct liveness_header liveness_express_header(const struct liveness *liveness, uint64_t store);

/* Returns whether the body of an express frame may be processed. The frame is accepted only between
 * the incarnations that the stream has established, and it never begins a stream. */
bool liveness_receive_express(struct liveness *liveness, const struct liveness_header *header,
                              uint64_t now_ms);

/* Number of the running stream with the peer; 0: none yet, or no peer. */
uint64_t liveness_stream(const struct liveness *liveness, uint64_t store);

/* Take a message from the body of a frame whose header was accepted.  The clock is read after the
 * frame was received (P2).  After a reply the host lets those leaders look again that wait for
 * their lease (G4) or for the confirmation of a read (R2). */
void liveness_receive_heartbeat(struct liveness *liveness, uint64_t store,
                                const struct liveness_heartbeat *heartbeat, uint64_t now_ms,
                                struct liveness_ready *out_ready);
void liveness_receive_heartbeat_reply(struct liveness *liveness, uint64_t store,
                                      const struct liveness_heartbeat_reply *reply, uint64_t now_ms,
                                      struct liveness_ready *out_ready);

/* ---- Time ---- */

/* Lets support end and heartbeats leave.  The host calls it at liveness_next_tick_ms or later, when
 * it has processed the frames that were waiting.  If there were too many (`frames_wait`), the
 * heartbeat that extends support may be among the others: support that is given then lasts until a
 * tick without such frames, but at most support_ms longer (P3). */
void liveness_tick(struct liveness *liveness, uint64_t now_ms, bool frames_wait,
                   struct liveness_ready *out_ready);
uint64_t liveness_next_tick_ms(const struct liveness *liveness);

/* ---- What Raft groups ask ---- */

/* Epoch of this node's support for the peer.  Support starts if there is none; running support is
 * not extended (G2).  For an append that makes its sender the leader: its reply carries the epoch
 * of the moment when the append was processed, also if the reply waits for the disk.  The epochs of
 * a node grow, over restarts, too; never 0. */
uint64_t liveness_give_support(struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* The peer's support for this node; all 0 for a store that is no peer. 
 * A leader here: the follower there supports it before until_ms, if `epoch` is the one that the
 * leader recorded from the follower's append replies (G3).
 * A follower of a leader there: its state is not older than fresh_ms, once it has applied the
 * commit index that the leader told (R3). */
struct liveness_support liveness_received_support(const struct liveness *liveness, uint64_t store);

/* Returns the smallest recent round-trip time of a heartbeat to the peer. Returns 0 before the
 * first reply, and for a store that is not a peer. */
uint64_t liveness_round_trip_ms(const struct liveness *liveness, uint64_t store);

/* Returns the time that is added to every timeout which depends on the peer: two round trips, which
 * is what TCP needs to deliver a lost packet. It is 0 on a LAN (P10). */
uint64_t liveness_allowance_ms(const struct liveness *liveness, uint64_t store);

/* Before this time replicas of this node neither vote, grant pre-votes, campaign nor accept a
 * transfer (P5). */
uint64_t liveness_votes_from_ms(const struct liveness *liveness);

/* Number of the newest heartbeat.  Answers to later ones confirm a read that arrives now (R2). */
uint64_t liveness_last_heartbeat(const struct liveness *liveness);

/* For a read that waits for confirmation (R2): sends the peer a heartbeat now, or when the one in
 * flight is answered. */
void liveness_ask(struct liveness *liveness, uint64_t store, uint64_t now_ms,
                  struct liveness_ready *out_ready);

/* ---- For the host ---- */

/* When a frame last came from the peer, or when the peer was added; 0: no peer (L6). */
uint64_t liveness_heard_ms(const struct liveness *liveness, uint64_t store);

/* Returns whether a frame came from the peer within `lease_ms` plus its allowance (P1). */
bool liveness_hears(const struct liveness *liveness, uint64_t store, uint64_t now_ms);

/* One line for traces, scripts and `norikvctl inspect`. */
void liveness_describe(const struct liveness *liveness, uint64_t store, struct nk_text *out);
