#pragma once

/* Applies a send window (send_window.h) to a connection whose frames are numbered and acknowledged
 * cumulatively.
 *
 * The sender requests an immediate acknowledgment about four times per window, or once per second
 * on a connection with little traffic. A frame that carries such a request is called a sample, and
 * the round-trip time is measured only for samples.
 *
 * Times are in microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include "send_window.h"

#define NK_FRAME_WINDOW_SAMPLES_MAX 16

/* Messages larger than this must be split into fragments. The receiver sees a frame only after all
 * of its bytes have arrived, so a large frame on a slow link would be indistinguishable from a
 * failed connection. */
#define NK_FRAME_WINDOW_FRAME_BYTES ((size_t)(64 * NK_KIB))

/* Requests and replies up to this size count toward the bytes in flight, but are sent immediately
 * even if the window is full. */
#define NK_FRAME_WINDOW_SMALL_BYTES ((size_t)(4 * NK_KIB))

/* A frame that requested an acknowledgment. */
struct nk_frame_sample {
    uint64_t number;
    uint64_t sent_us;

    /* `bytes` is the number of bytes sent since the previous sample, and `in_flight` is the total
     * number of unacknowledged bytes when this frame was sent. Both include this frame. */
    size_t bytes;
    size_t in_flight;
};

struct nk_frame_window {
    struct nk_send_window limit;
    size_t in_flight;

    /* The bytes in flight that were sent after the newest sample. */
    size_t unsampled;

    /* The number of the most recent large frame, or 0 if all large frames have been
     * acknowledged. */
    uint64_t large_number;

    /* The number of the most recent frame that was added to `in_flight`. */
    uint64_t last_number;
    struct nk_frame_sample samples[NK_FRAME_WINDOW_SAMPLES_MAX];
    size_t sample_count;

    /* When the newest sample was sent. */
    uint64_t sampled_us;
};

/* Initializes the window to its initial size, with no bytes in flight. */
void nk_frame_window_init(struct nk_frame_window *window);

/* Returns true if another large frame may be sent. At least one large frame is always allowed in
 * flight, so that small frames cannot starve large frames. If the result is false, the sender has
 * already requested an acknowledgment, so the window will eventually reopen. */
bool nk_frame_window_is_open(const struct nk_frame_window *window);

/* Returns the size of the next fragment, which is at most NK_FRAME_WINDOW_FRAME_BYTES. */
size_t nk_frame_window_fragment_bytes(const struct nk_frame_window *window);

/* Returns true if the next frame must request an acknowledgment. `bytes` is the frame's payload
 * size. */
bool nk_frame_window_needs_acknowledgment(const struct nk_frame_window *window, size_t bytes,
                                          uint64_t now_us);

/* Records a sent frame. `large` must be true if the frame is subject to the window limit. Frames
 * with an empty payload are ignored. */
void nk_frame_window_add(struct nk_frame_window *window, uint64_t number, size_t bytes, bool large,
                         uint64_t now_us);

/* Marks all frames up to and including `number` as acknowledged, and adjusts the window size. */
void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us);
