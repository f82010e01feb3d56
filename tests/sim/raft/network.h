#pragma once

/* Runs the liveness library on several stores. The network can drop, delay, duplicate and reorder
 * frames, clocks run at different rates, and processes pause and restart. The seed determines all
 * behavior. The code that runs on the stores, such as Raft groups, is supplied through struct
 * network_host.
 *
 * This module checks the stream guarantee: no frame is processed twice or out of order, and a new
 * stream begins whenever a frame is missing. */

#include "services/shardhost/engine/liveness/liveness.h"

#define NETWORK_STORES_MAX ((size_t)9)

struct network_options {
    /* The stores are numbered from 1 to store_count. */
    size_t store_count;
    uint64_t seed;

    /* The range of the one-way delay. */
    uint32_t delay_ms_min;
    uint32_t delay_ms_max;

    /* If set, links preserve order, as TCP does. Otherwise, frames with different delays are
     * reordered. */
    bool in_order;

    /* If set, copies of heartbeats bypass a stalled link. */
    bool express;
    uint32_t drop_per_million;
    uint32_t duplicate_per_million;

    /* The probability that a frame stalls its link for up to 600 ms. */
    uint32_t stall_per_million;

    /* The maximum error of a clock's rate, or 0 for exact clocks. Leases tolerate up to 50. */
    uint32_t drift_permille;

    /* If set, the liveness settings vary between stores and between restarts. */
    bool settings_differ;

    /* Receives one line for each event. May be NULL. */
    void (*trace)(void *trace_ctx, uint64_t now_ms, const char *line);
    void *trace_ctx;
    bool trace_frames;
};

/* Returns fault-free options with a one-way delay of 10 ms, exact clocks and default settings. */
struct network_options network_default_options(size_t store_count, uint64_t seed);

/* The callbacks of the code that runs on the stores. Times are measured on the clock of `store`. */
struct network_host {
    void *ctx;

    /* Handles a liveness event, which must take effect immediately. */
    void (*event)(void *ctx, uint64_t store, const struct liveness_event *event);

    /* Called when a heartbeat reply from `peer` has been processed. */
    void (*heartbeat_replied)(void *ctx, uint64_t store, uint64_t peer);

    /* Called before a heartbeat reply, or a heartbeat that can extend support, is queued for
     * `peer`. Messages that the callback sends are queued ahead of the heartbeat or reply. */
    void (*before_heartbeat)(void *ctx, uint64_t store, uint64_t peer);

    /* Handles a message that was passed to network_send. The message is borrowed. */
    void (*receive)(void *ctx, uint64_t store, uint64_t from, const void *message);

    /* Called at the end of each event loop iteration, after the received frames and the liveness
     * tick. Returns the deadline for the next iteration, or UINT64_MAX to wait for a frame. */
    uint64_t (*iteration_end)(void *ctx, uint64_t store, uint64_t now_ms);

    /* Frees a message. */
    void (*release)(void *message);

    /* Formats a message for the frame trace. */
    void (*describe)(const void *message, struct nk_text *out);
};

struct network;

/* Starts all stores. They do nothing until network_advance is called. */
struct network *network_open(const struct network_options *options,
                             const struct network_host *host);
void network_close(struct network **network);

uint64_t network_now_ms(const struct network *network);
void network_advance(struct network *network, uint64_t duration_ms);
void network_trace(struct network *network, const char *line);
void network_trace_frames(struct network *network, bool on);

/* ---- Network faults ---- */

/* Stops the random faults that the options enable. Partitions remain until network_heal is
 * called. */
void network_stop_faults(struct network *network);

/* Drops all frames from one store to another, including the frames in flight. */
void network_cut(struct network *network, uint64_t from, uint64_t to);

/* Cuts all links of the store in both directions. */
void network_isolate(struct network *network, uint64_t store);

/* Stalls the link for `duration_ms`. Frames that are sent during the stall are delayed until it
 * ends. */
void network_stall(struct network *network, uint64_t from, uint64_t to, uint64_t duration_ms);
void network_heal(struct network *network);
bool network_connected(const struct network *network, uint64_t from, uint64_t to);

/* Drops the next frame on the link. */
void network_drop_next_frame(struct network *network, uint64_t from, uint64_t to);

/* Adds a one-way delay to every frame that is sent from now on, until the next call for that link
 * or network_stop_faults. */
void network_delay(struct network *network, uint64_t from, uint64_t to, uint64_t delay_ms);

/* Kills the store's process and closes its liveness instance. */
void network_crash(struct network *network, uint64_t store);

/* Starts the next incarnation of a store that is down. */
void network_start(struct network *network, uint64_t store);

/* Suspends the store's process. Its clock keeps running. */
void network_pause(struct network *network, uint64_t store, uint64_t duration_ms);

/* Schedules an immediate event loop iteration. */
void network_wake(struct network *network, uint64_t store);

/* Returns the store's liveness instance, or NULL if the store is down. */
struct liveness *network_liveness(const struct network *network, uint64_t store);
const struct liveness_options *network_settings(const struct network *network, uint64_t store);
uint64_t network_clock_ms(const struct network *network, uint64_t store);

/* Converts a reading of the store's clock in its current incarnation to network time. */
uint64_t network_time_of(const struct network *network, uint64_t store, uint64_t clock_ms);

/* Queues a message and takes ownership of it. The message is sent at the end of the current
 * iteration. A message to the same store is received in the next iteration. */
void network_send(struct network *network, uint64_t from, uint64_t to, void *message);

/* Requests a heartbeat to `peer` in order to confirm a linearizable read. */
void network_request_heartbeat(struct network *network, uint64_t store, uint64_t peer);

/* Returns the time at which `store` last processed a frame from `from`, or the time at which
 * `store` started if it has processed no such frame. */
uint64_t network_last_received_ms(const struct network *network, uint64_t store, uint64_t from);

/* Returns whether the sender of every lost frame has since begun a new stream. This becomes true
 * only some time after the faults stop. */
bool network_losses_detected(const struct network *network);

/* Returns the first violation of the stream guarantee, or NULL. */
const char *network_violation(const struct network *network);
