#include "frame_window.h"

#include <string.h>

#include "limits.h"

/* When a sender has the bottleneck link to itself, its window grows until it causes the full target
 * queueing delay. If several such senders start a burst at the same time, their delays add up
 * before any sender can react. After an idle period of PAUSE_US, the window is therefore reduced to
 * a size that causes a queueing delay of only RESTART_DELAY_US. */
#define RESTART_DELAY_US   (20 * NK_US_PER_MS)
#define PAUSE_US           (100 * NK_US_PER_MS)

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
    *window = (struct nk_frame_window){.restart_bytes = INITIAL_BYTES};
    nk_send_window_init(&window->limit, NK_FRAME_BYTES_MAX);
    window->limit.bytes_min = BYTES_MIN;
    window->limit.bytes = INITIAL_BYTES;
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

static void adjust_limits(struct nk_frame_window *window, const struct nk_frame_sample *sample,
                          uint64_t now_us)
{
    uint64_t round_trip_us = now_us - sample->sent_us;
    nk_send_window_acknowledge(&window->limit, sample->in_flight, round_trip_us, now_us);
    if (sample->in_flight < BYTES_MIN) {
        return;
    }
    uint64_t permitted_us = nk_round_trip_get(&window->limit.idle) + RESTART_DELAY_US;
    size_t bytes = round_trip_us > permitted_us
                       ? (size_t)(sample->in_flight * permitted_us / round_trip_us)
                       : nk_max_size(window->restart_bytes, 2 * sample->in_flight);
    window->restart_bytes = nk_max_size(bytes, BYTES_MIN);
    window->used_us = now_us;
}

void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us)
{
    size_t count = 0;
    for (; count < window->sample_count && window->samples[count].number <= number; count++) {
        window->in_flight -= window->samples[count].bytes;
    }
    if (count > 0) {
        adjust_limits(window, &window->samples[count - 1], now_us);
        window->sample_count -= count;
        memmove(window->samples, window->samples + count,
                window->sample_count * sizeof *window->samples);
    }
    if (window->sample_count == 0 && now_us - window->used_us >= PAUSE_US) {
        window->limit.bytes = nk_min_size(window->limit.bytes, window->restart_bytes);
    }
    if (number >= window->large_number) {
        window->large_number = 0;
    }
    if (number >= window->last_number) {
        window->in_flight = 0;
        window->unsampled = 0;
    }
}
