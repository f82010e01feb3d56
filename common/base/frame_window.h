#pragma once

/* Applies a send window (send_window.h) to a connection whose frames are numbered and acknowledged
 * cumulatively. Requests, replies and replication streams all use this window.
 *
 * The sender requests an immediate acknowledgment at least once per fragment, or once per second on
 * a connection with little traffic. A frame that carries such a request is called a sample, and the
 * round-trip time is measured only for samples.
 *
 * Times are in microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include "send_window.h"

#define NK_FRAME_WINDOW_FLIGHTS_MAX 256

/* Messages larger than this must be split into fragments. The receiver sees a frame only after all
 * of its bytes have arrived, so a large frame on a slow link would be indistinguishable from a
 * failed connection. */
#define NK_FRAME_WINDOW_FRAME_BYTES ((size_t)(64 * NK_KIB))

/* The kind of connection, which determines the minimum, initial and maximum size of the window. */
enum nk_frame_window_kind {
    /* One direction of a link between a gateway and a shardhost. */
    NK_FRAME_WINDOW_RPC,
    /* The replies on a Unix socket. */
    NK_FRAME_WINDOW_LOCAL,
    /* The stream from one shardhost to another. */
    NK_FRAME_WINDOW_REPLICATION,
};

/* An unacknowledged frame. If more than NK_FRAME_WINDOW_FLIGHTS_MAX frames are in flight, the
 * newest frames are merged into one entry. */
struct nk_frame_flight {
    uint64_t number;
    uint64_t sent_us;
    size_t bytes;

    /* For a sample, the bytes in flight including this frame. It is 0 for other frames. */
    size_t in_flight;
};

struct nk_frame_window {
    enum nk_frame_window_kind kind;
    struct nk_send_window limit;

    /* The number of unacknowledged frames, and their total size. */
    size_t flight_count;
    size_t in_flight;

    /* The number of the newest sample, or 0 if that frame has been acknowledged. */
    uint64_t sample_number;

    /* When the newest sample was sent, and the bytes sent since then. */
    uint64_t sampled_us;
    size_t unsampled;

    /* The unacknowledged frames, oldest first. The array is large and rarely filled, so it comes
     * last and is not initialized. */
    struct nk_frame_flight flights[NK_FRAME_WINDOW_FLIGHTS_MAX];
};

/* Initializes the window to its initial size, with no bytes in flight. */
void nk_frame_window_init(struct nk_frame_window *window, enum nk_frame_window_kind kind);

/* Restores the initial size, because the network path may have changed. The frames in flight still
 * count toward the limit, but are no longer used as samples. */
void nk_frame_window_reset_limit(struct nk_frame_window *window);

/* Forgets the frames in flight, because they were lost. The size of the window does not change. */
void nk_frame_window_discard(struct nk_frame_window *window);

/* Returns true if another frame may be sent. If the result is false, the sender has already
 * requested an acknowledgment, so the window will eventually reopen. */
bool nk_frame_window_is_open(const struct nk_frame_window *window);

/* Returns the normal size of a fragment, which is at most NK_FRAME_WINDOW_FRAME_BYTES unless
 * the window is local. */
size_t nk_frame_window_fragment_bytes(const struct nk_frame_window *window);

/* Returns the size of the next fragment. The fragment is shortened to fit into the window, but not
 * below a quarter of its normal size. On a slow link, heartbeats could time out if several senders
 * each exceeded their window by a whole fragment. */
size_t nk_frame_window_next_fragment_bytes(const struct nk_frame_window *window);

/* Returns true if the next frame must request an acknowledgment. `bytes` is the frame's payload
 * size. */
bool nk_frame_window_needs_acknowledgment(const struct nk_frame_window *window, size_t bytes,
                                          uint64_t now_us);

/* Records a sent frame. */
void nk_frame_window_add(struct nk_frame_window *window, uint64_t number, size_t bytes,
                         uint64_t now_us);

/* Marks all frames up to and including `number` as acknowledged, and adjusts the window size. */
void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us);
