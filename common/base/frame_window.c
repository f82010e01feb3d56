#include "frame_window.h"

#include <string.h>

#include "limits.h"

/* The minimum window is smaller than the minimum for a replication stream. These connections share
 * a bottleneck link with the replication streams, and the sum of all minimum windows must be small
 * enough not to delay heartbeats on a 2 Mbit/s link. The initial size is close to TCP's initial
 * window (RFC 6928). */
#define BYTES_MIN          ((size_t)(8 * NK_KIB))
#define INITIAL_BYTES      ((size_t)(16 * NK_KIB))

/* On a connection with little traffic, the round-trip time is sampled at this interval to measure
 * the latency of the unloaded network path. */
#define SAMPLE_INTERVAL_US NK_US_PER_SEC

void nk_frame_window_init(struct nk_frame_window *window)
{
    *window = (struct nk_frame_window){0};
    nk_send_window_init(&window->limit, BYTES_MIN, INITIAL_BYTES, NK_FRAME_BYTES_MAX);
}

bool nk_frame_window_is_open(const struct nk_frame_window *window)
{
    /* Without a sample, no acknowledgment would arrive to open the window. */
    return window->sample_count == 0 || window->large_number == 0 ||
           (window->in_flight < window->limit.bytes &&
            window->sample_count < NK_FRAME_WINDOW_SAMPLES_MAX);
}

size_t nk_frame_window_fragment_bytes(const struct nk_frame_window *window)
{
    return nk_min_size(window->limit.bytes / 4, NK_FRAME_WINDOW_FRAME_BYTES);
}

bool nk_frame_window_needs_acknowledgment(const struct nk_frame_window *window, size_t bytes,
                                          uint64_t now_us)
{
    return bytes > 0 && window->sample_count < NK_FRAME_WINDOW_SAMPLES_MAX &&
           (window->unsampled + bytes >= window->limit.bytes / 4 ||
            now_us - window->sampled_us >= SAMPLE_INTERVAL_US);
}

void nk_frame_window_add(struct nk_frame_window *window, uint64_t number, size_t bytes, bool large,
                         uint64_t now_us)
{
    if (bytes == 0) {
        return;
    }
    bool sampled = nk_frame_window_needs_acknowledgment(window, bytes, now_us);
    window->last_number = number;
    if (large) {
        window->large_number = number;
    }
    window->in_flight += bytes;
    window->unsampled += bytes;
    if (sampled) {
        window->samples[window->sample_count++] = (struct nk_frame_sample){
            .number = number,
            .sent_us = now_us,
            .bytes = window->unsampled,
            .in_flight = window->in_flight,
        };
        window->unsampled = 0;
        window->sampled_us = now_us;
    }
}

void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us)
{
    size_t count = 0;
    for (; count < window->sample_count && window->samples[count].number <= number; count++) {
        window->in_flight -= window->samples[count].bytes;
    }
    if (count > 0) {
        const struct nk_frame_sample *sample = &window->samples[count - 1];
        nk_send_window_acknowledge(&window->limit, sample->in_flight, now_us - sample->sent_us,
                                   now_us);
        window->sample_count -= count;
        memmove(window->samples, window->samples + count,
                window->sample_count * sizeof *window->samples);
    }
    if (window->sample_count == 0) {
        nk_send_window_restart_if_idle(&window->limit, now_us);
    }
    if (number >= window->large_number) {
        window->large_number = 0;
    }
    if (number >= window->last_number) {
        window->in_flight = 0;
        window->unsampled = 0;
    }
}
