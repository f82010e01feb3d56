#pragma once

/* Limits the bytes in flight on a connection to what the network path can carry.
 *
 * TCP fills every buffer along a path, which delays all other traffic that shares the bottleneck.
 * This window instead keeps the queueing delay near NK_SEND_WINDOW_DELAY_US. If B bytes were in
 * flight when a message was sent, and its acknowledgment took R, the path carried B / R bytes per
 * second. The window is that rate multiplied by the round-trip time of the idle path plus the
 * permitted delay. See Wei et al., "FAST TCP", IEEE/ACM Transactions on Networking 14(6), 2006,
 * section III, and RFC 6817 (LEDBAT) for the use of a delay target.
 *
 * The caller counts the bytes in flight and sends only while they are below `bytes`. Times are in
 * microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include "round_trip.h"
#include "units.h"

#define NK_SEND_WINDOW_DELAY_US      (100 * NK_US_PER_MS)

/* The minimum and initial size for a sender that has no reason to choose other sizes. */
#define NK_SEND_WINDOW_DEFAULT_BYTES ((size_t)(32 * NK_KIB))

struct nk_send_window {
    /* The current limit. bytes_min <= bytes <= bytes_max. */
    size_t bytes;
    size_t bytes_min;
    size_t bytes_max;

    /* True if the latest sample showed a queueing delay of more than half of
     * NK_SEND_WINDOW_DELAY_US. */
    bool queueing;

    /* The round-trip time of the network path while this sender is idle. */
    struct nk_round_trip idle;

    /* `restart_bytes` is the maximum window size after an idle period. `used_us` is the last time
     * that a sample was acknowledged with at least the minimum window size in flight. */
    size_t restart_bytes;
    uint64_t used_us;
};

/* Initializes the window. Requires 0 < bytes_min <= initial_bytes <= bytes_max. */
void nk_send_window_init(struct nk_send_window *window, size_t bytes_min, size_t initial_bytes,
                         size_t bytes_max);

/* Adjusts the window size based on an acknowledgment, which the receiver must have sent
 * immediately. `in_flight` is the number of unacknowledged bytes just after the acknowledged
 * message was sent, including that message. The caller should also report acknowledgments of small
 * messages, because they are used to measure the idle round-trip time. */
void nk_send_window_acknowledge(struct nk_send_window *window, size_t in_flight,
                                uint64_t round_trip_us, uint64_t now_us);

/* Reduces the window to `restart_bytes` if it has not been used recently, so that senders that
 * start a burst together do not overload a shared bottleneck. Call it when the sender has no
 * backlog. */
void nk_send_window_restart_if_idle(struct nk_send_window *window, uint64_t now_us);
