#pragma once

/* Stores that run liveness/ on a network which may lose, delay, double and reorder frames, with
 * clocks of different rates, pauses and restarts, all driven by one seed.  What the stores host
 * (Raft groups, or less) is behind struct network_host.
 *
 * One claim is checked here: if a frame is missing between two that were processed, a stream has
 * begun between them, and none is processed twice or out of order. */

#include "services/shardhost/liveness/liveness.h"

#define NETWORK_STORES_MAX ((size_t)9)

struct network_options {
    size_t store_count; /* stores 1 .. store_count */
    uint64_t seed;
    uint32_t delay_ms_min; /* one way */
    uint32_t delay_ms_max;
    bool in_order; /* as over TCP; otherwise frames overtake each other if delays differ */
    bool express;  /* copies of heartbeats bypass a stalled link */
    uint32_t drop_per_million;
    uint32_t duplicate_per_million;
    uint32_t stall_per_million; /* a frame, and with it its link, waits for up to 600 ms */
    uint32_t drift_permille; /* clocks run so much faster or slower; 0: they are exact.  Leases bear
                              * 50 */
    bool settings_differ;    /* among stores and from start to start */

    /* Gets one line for each event; may be NULL. */
    void (*trace)(void *trace_ctx, uint64_t now_ms, const char *line);
    void *trace_ctx;
    bool trace_frames;
};

/* 10 ms one way, nothing is lost, exact clocks, default settings. */
struct network_options network_options_calm(size_t store_count, uint64_t seed);

/* What a store does with liveness and messages.  Times are on the clock of `store`. */
struct network_host {
    void *ctx;

    /* An event of liveness, to be carried out at once. */
    void (*event)(void *ctx, uint64_t store, const struct liveness_event *event);

    /* `peer` has answered a heartbeat. */
    void (*answered)(void *ctx, uint64_t store, uint64_t peer);

    /* A heartbeat that says `hears_you`, or a reply, leaves for `peer` after what is sent now. */
    void (*speak)(void *ctx, uint64_t store, uint64_t peer);

    /* A message of network_send; borrowed for the call. */
    void (*receive)(void *ctx, uint64_t store, uint64_t from, const void *message);

    /* The end of a turn, after all frames that had come and the tick of liveness.  Returns when the
     * next turn is due at the latest; UINT64_MAX: when a frame comes. */
    uint64_t (*turn)(void *ctx, uint64_t store, uint64_t now_ms);

    void (*release)(void *message);                             /* frees it */
    void (*describe)(const void *message, struct nk_text *out); /* for the trace of frames */
};

struct network;

/* All stores run.  The first turn is that of network_advance. */
struct network *network_open(const struct network_options *options,
                             const struct network_host *host);
void network_close(struct network **network);

uint64_t network_now_ms(const struct network *network);
void network_advance(struct network *network, uint64_t span_ms);
void network_trace(struct network *network, const char *line);
void network_trace_frames(struct network *network, bool on);

/* What is lost between two stores; a stall only delays what is sent from now on. */
void network_calm(struct network *network); /* faults of options end; cuts stay */
void network_cut(struct network *network, uint64_t from, uint64_t to); /* also what is under way */
void network_isolate(struct network *network, uint64_t store);         /* both ways, from all */
void network_stall(struct network *network, uint64_t from, uint64_t to, uint64_t span_ms);
void network_heal(struct network *network);
bool network_connected(const struct network *network, uint64_t from, uint64_t to);
void network_lose_next(struct network *network, uint64_t from, uint64_t to); /* one frame */

/* Adds a one-way delay to every frame that is sent from now on, until the next call for that link
 * or network_calm. */
void network_delay(struct network *network, uint64_t from, uint64_t to, uint64_t delay_ms);

/* Processes.  A store that is down has no liveness. */
void network_crash(struct network *network, uint64_t store);
void network_start(struct network *network, uint64_t store); /* the next incarnation */
void network_pause(struct network *network, uint64_t store, uint64_t span_ms); /* the clock runs */
void network_wake(struct network *network, uint64_t store); /* a turn is due now */
struct liveness *network_liveness(const struct network *network, uint64_t store); /* NULL: down */
const struct liveness_options *network_settings(const struct network *network, uint64_t store);
uint64_t network_clock_ms(const struct network *network, uint64_t store);

/* Time of the network when the clock of `store` showed `clock_ms`, in this incarnation. */
uint64_t network_time_of(const struct network *network, uint64_t store, uint64_t clock_ms);

/* Queues a message, which is taken; it leaves at the end of the turn.  A message to the same store
 * is received in the next one. */
void network_send(struct network *network, uint64_t from, uint64_t to, void *message);

/* For a read that waits (R2). */
void network_ask(struct network *network, uint64_t store, uint64_t peer);

/* When a frame from `from` was last processed at `store`; its start if none was. */
uint64_t network_heard_ms(const struct network *network, uint64_t store, uint64_t from);

/* Every loss has become an event for the sender, too.  Holds only some time after the faults. */
bool network_losses_known(const struct network *network);

/* The first violated claim; NULL: none so far. */
const char *network_violation(const struct network *network);
