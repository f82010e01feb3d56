#pragma once

/* The private state of the library, and the functions that its files share.
 *
 *   liveness.c   construction and timers
 *   stream.c     frame headers, incarnations and loss detection
 *   support.c    heartbeats, support and leases
 *   ready.c      the events and messages that calls return */

#include "common/base/round_trip.h"

#include "liveness.h"

/* Frames with numbers at or above these limits are dropped, which prevents arithmetic overflow. */
#define LIVENESS_NUMBER_LIMIT      ((uint64_t)1 << 62)
#define LIVENESS_INCARNATION_LIMIT ((uint64_t)1 << 32)

struct liveness_peer {
    uint64_t store;

    /* The peer's incarnation, or 0 if it is unknown. */
    uint64_t incarnation;

    /* The time at which the last frame arrived. */
    uint64_t last_received_ms;

    uint64_t stream;

    /* The numbers of the last frames sent and received in `stream`. */
    uint64_t sent;
    uint64_t received;

    /* Set while this node supports the peer. */
    bool given;
    uint64_t given_epoch;
    uint64_t given_until_ms;

    /* When the peer sent its latest heartbeat in the current stream, on the peer's clock, or 0. */
    uint64_t heartbeat_sent_ms;

    struct liveness_support support;
    struct nk_round_trip round_trip_ms;

    /* The number of the last heartbeat sent to the peer. That heartbeat is still unacknowledged if
     * this number is greater than support.heartbeat. */
    uint64_t heartbeat;

    /* While a heartbeat is unacknowledged, a lower bound on the send time of the oldest one. */
    uint64_t unacknowledged_since_ms;

    /* Set if a read is waiting for another heartbeat to be sent after the one in flight. */
    bool heartbeat_requested;
};

struct liveness {
    struct liveness_options options;
    uint64_t now_ms;
    uint64_t votes_from_ms;

    /* The result of liveness_backoff_ms, which applies until `backoff_until_ms`. */
    uint64_t backoff_ms;
    uint64_t backoff_until_ms;

    /* The number of the latest heartbeat to any peer. */
    uint64_t heartbeat;
    uint64_t heartbeats_due_ms;
    struct liveness_peer *peers;
    size_t peer_count;
    size_t peer_capacity;

    /* The output of the current call. */
    struct liveness_event *events;
    size_t event_count;
    size_t event_capacity;
    struct liveness_message *messages;
    size_t message_count;
    size_t message_capacity;
};

/* ---- ready.c ---- */

/* Advances the clock and discards the output of the previous call. Public functions that return a
 * liveness_ready call this first. */
void liveness_begin(struct liveness *liveness, uint64_t now_ms);
void liveness_end(const struct liveness *liveness, struct liveness_ready *out_ready);

/* Both functions look up a peer. liveness_find returns NULL if it does not exist, whereas
 * liveness_peer asserts that it exists. */
struct liveness_peer *liveness_find(const struct liveness *liveness, uint64_t store);
struct liveness_peer *liveness_peer(const struct liveness *liveness, uint64_t store);
void liveness_report(struct liveness *liveness, enum liveness_event_type type,
                     const struct liveness_peer *peer);

/* Queues a message. The caller fills in the type-specific fields. */
struct liveness_message *liveness_queue(struct liveness *liveness, enum liveness_message_type type,
                                        const struct liveness_peer *peer);

/* ---- support.c ---- */

uint64_t liveness_epoch_first(const struct liveness *liveness);

/* Ends this node's support for the peer, if any, and advances the epoch. */
void liveness_support_end(struct liveness *liveness, struct liveness_peer *peer);

/* Returns the time at which the peer's support for this node becomes inactive if no further frame
 * arrives. Returns UINT64_MAX if the support stays active for as long as this node keeps receiving
 * the peer's heartbeats. */
uint64_t liveness_active_until_ms(const struct liveness_peer *peer);

/* Reports the peers whose support has become inactive since the last call. */
void liveness_check_received_support(struct liveness *liveness);
void liveness_heartbeat_send(struct liveness *liveness, struct liveness_peer *peer);
