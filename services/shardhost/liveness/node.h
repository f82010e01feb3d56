#pragma once

/* The state of a node and what its files call in each other.
 *
 *   liveness.c   open, close, ticks
 *   stream.c     headers of frames: incarnations, streams, losses (rules L1 to L4)
 *   support.c    heartbeats, support given and received, leases (rules P1 to P5)
 *   ready.c      the events and messages that calls return
 */

#include "common/base/round_trip.h"

#include "liveness.h"

/* Numbers from the network beyond these are garbage; below them nothing overflows. */
#define LIVENESS_NUMBER_LIMIT      ((uint64_t)1 << 62)
#define LIVENESS_INCARNATION_LIMIT ((uint64_t)1 << 32)

struct liveness_peer {
    uint64_t store;
    uint64_t incarnation; /* 0: not known */
    uint64_t heard_ms;    /* when a frame last came */

    uint64_t stream;
    uint64_t sent;     /* number of the last frame sent in `stream` */
    uint64_t received; /* ... and of the last one received */

    bool given; /* this node supports the peer */
    uint64_t given_epoch;
    uint64_t given_until_ms;

    struct liveness_support support;
    struct nk_round_trip round_trip_ms;

    /* As in the peer's latest heartbeat. */
    bool ignores_lapse;

    uint64_t heartbeat; /* number of the last one sent; in flight if above support.heartbeat */
    bool asked;         /* a read waits for the heartbeat after that */
};

struct liveness {
    struct liveness_options options; /* constant after liveness_open */
    uint64_t now_ms;                 /* of the newest call */
    uint64_t votes_from_ms;          /* constant after liveness_open */
    uint64_t heartbeat;              /* number of the newest one */
    uint64_t heartbeats_due_ms;
    struct liveness_peer *peers;
    size_t peer_count;
    size_t peer_capacity;
    int peers_ignoring_lapse;

    struct liveness_event *events; /* of the running call */
    size_t event_count;
    size_t event_capacity;
    struct liveness_message *messages;
    size_t message_count;
    size_t message_capacity;
};

/* ---- ready.c ---- */

/* A public call begins: the clock moves on, and the last ready is void. */
void liveness_begin(struct liveness *liveness, uint64_t now_ms);
void liveness_end(const struct liveness *liveness, struct liveness_ready *out_ready);

struct liveness_peer *liveness_find(const struct liveness *liveness, uint64_t store); /* or NULL */
struct liveness_peer *liveness_peer(const struct liveness *liveness, uint64_t store); /* asserted */
void liveness_report(struct liveness *liveness, enum liveness_event_type type,
                     const struct liveness_peer *peer);

/* Queues a message; the caller fills in the rest. */
struct liveness_message *liveness_queue(struct liveness *liveness, enum liveness_message_type type,
                                        const struct liveness_peer *peer);

/* ---- support.c ---- */

uint64_t liveness_epoch_first(const struct liveness *liveness);

/* Support for the peer ends now (P3); no-op if there is none. */
void liveness_support_end(struct liveness *liveness, struct liveness_peer *peer);

/* Returns when the peer's support for this node becomes inactive unless a frame arrives, or
 * UINT64_MAX if that depends on this node's support for the peer. */
uint64_t liveness_active_until_ms(const struct liveness *liveness,
                                  const struct liveness_peer *peer);

/* Reports the peers whose support has become inactive since the last call. */
void liveness_check_received_support(struct liveness *liveness);
void liveness_heartbeat_send(struct liveness *liveness, struct liveness_peer *peer);
