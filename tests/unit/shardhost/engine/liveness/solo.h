#pragma once

/* A fixture with a single real node, store 1. The test plays the role of its peer, store 2. Each
 * call leaves its output in `ready`. */

#include "services/shardhost/engine/liveness/liveness.h"

#define SOLO_PEER         ((uint64_t)2)
#define SOLO_HEARTBEAT_MS ((uint64_t)100)
#define SOLO_SUPPORT_MS   ((uint64_t)400)
#define SOLO_LEASE_MS     ((uint64_t)360)

struct solo {
    struct liveness *liveness;
    uint64_t now_ms;
    uint64_t incarnation;
    struct liveness_ready ready;
};

/* Opens the node as a new store. */
void solo_open(struct solo *solo);
void solo_open_with(struct solo *solo, const struct liveness_options *options);
void solo_close(struct solo *solo);
struct liveness_options solo_options(void);

/* Delivers a frame from the given incarnation of the peer. Returns whether the frame was
 * accepted. */
bool solo_frame(struct solo *solo, uint64_t incarnation, uint64_t stream, uint64_t number);

/* Delivers the first frame of stream 1 from incarnation 1 of the peer. */
void solo_connect(struct solo *solo);

void solo_tick(struct solo *solo, uint64_t after_ms);
void solo_heartbeat(struct solo *solo, uint64_t number, bool receives_from_peer);
void solo_reply(struct solo *solo, uint64_t number, uint64_t sent_ms, uint64_t epoch);

/* Returns whether the last ready contains an event of the given type. */
bool solo_has_event(const struct solo *solo, enum liveness_event_type type);
const struct liveness_message *solo_sent(const struct solo *solo, enum liveness_message_type type);
