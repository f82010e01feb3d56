#pragma once

/* Applies a send window (send_window.h) to a connection whose frames are numbered and acknowledged
 * cumulatively.
 *
 * The sender requests an immediate acknowledgment about four times per window, or once per second
 * on a connection with little traffic, and only those frames are timed. Times
 * are in microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include "send_window.h"

#define NK_FRAME_WINDOW_SAMPLES_MAX 16

/* A message above this size must be sent in fragments, because the receiver sees a frame only when
 * all of it has arrived, and a large frame on a slow link would look like a failure. */
#define NK_FRAME_WINDOW_FRAME_BYTES ((size_t)(64 * NK_KIB))

/* A request or reply up to this size is counted, but does not wait for the window. */
#define NK_FRAME_WINDOW_SMALL_BYTES ((size_t)(4 * NK_KIB))

/* A frame that requested an acknowledgment. */
struct nk_frame_sample {
    uint64_t number;
    uint64_t sent_us;

    /* The bytes sent since the previous sample, and all bytes in flight. Both include the frame. */
    size_t bytes;
    size_t in_flight;
};

struct nk_frame_window {
    struct nk_send_window limit;
    size_t in_flight;

    /* The bytes in flight that were sent after the newest sample. */
    size_t unsampled;

    /* The number of the newest unacknowledged frame that had to wait for the window, or 0. */
    uint64_t large_number;

    /* The number of the newest frame that was counted. */
    uint64_t last_number;
    struct nk_frame_sample samples[NK_FRAME_WINDOW_SAMPLES_MAX];
    size_t sample_count;

    /* The limit that applies after a pause, and the last time that a sample showed the window in
     * use. */
    size_t restart_bytes;
    uint64_t used_us;

    /* When the newest sample was sent. */
    uint64_t sampled_us;
};

/* Starts with a small window and nothing in flight. */
void nk_frame_window_init(struct nk_frame_window *window);

/* Returns true if another large frame may be sent. One large frame in flight is always permitted,
 * so that small frames cannot starve the large ones. While the result is false, a requested
 * acknowledgment is outstanding. */
bool nk_frame_window_is_open(const struct nk_frame_window *window);

/* Returns the size of the next fragment, which is at most NK_FRAME_WINDOW_FRAME_BYTES. */
size_t nk_frame_window_fragment_bytes(const struct nk_frame_window *window);

/* Returns true if the next frame, whose payload has this size, must request an acknowledgment. */
bool nk_frame_window_needs_acknowledgment(const struct nk_frame_window *window, size_t bytes,
                                          uint64_t now_us);

/* Counts a frame that was sent. `large` is set for the kind of frame that waits for the window. A
 * frame without payload is ignored. */
void nk_frame_window_add(struct nk_frame_window *window, uint64_t number, size_t bytes, bool large,
                         uint64_t now_us);

/* Releases the frames up to `number`, and adjusts the window. */
void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us);
