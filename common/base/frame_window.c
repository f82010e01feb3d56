#include "frame_window.h"

#include <stddef.h>
#include <string.h>

#include "limits.h"

/* An RPC link has a smaller minimum window than a replication stream. Both share a bottleneck link,
 * and the sum of all minimum windows must be small enough not to delay heartbeats on a 2 Mbit/s
 * link. The initial size is close to TCP's initial window (RFC 6928). */
#define RPC_BYTES_MIN      ((size_t)(8 * NK_KIB))
#define RPC_INITIAL_BYTES  ((size_t)(16 * NK_KIB))

/* A Unix socket has no bottleneck to share. With this minimum, a frame and the interval between two
 * samples have the size of an ordinary batch. */
#define LOCAL_BYTES_MIN    (2 * NK_FRAME_BYTES_SOFT)

/* On a connection with little traffic, the round-trip time is sampled at this interval to measure
 * the latency of the unloaded network path. */
#define SAMPLE_INTERVAL_US NK_US_PER_SEC

void nk_frame_window_init(struct nk_frame_window *window, enum nk_frame_window_kind kind)
{
    memset(window, 0, offsetof(struct nk_frame_window, flights));
    window->kind = kind;
    nk_frame_window_reset_limit(window);
}

void nk_frame_window_reset_limit(struct nk_frame_window *window)
{
    if (window->kind == NK_FRAME_WINDOW_RPC) {
        nk_send_window_init(&window->limit, RPC_BYTES_MIN, RPC_INITIAL_BYTES, NK_FRAME_BYTES_MAX);
    } else if (window->kind == NK_FRAME_WINDOW_LOCAL) {
        nk_send_window_init(&window->limit, LOCAL_BYTES_MIN, LOCAL_BYTES_MIN, NK_FRAME_BYTES_MAX);
    } else {
        nk_send_window_init(&window->limit, NK_SEND_WINDOW_DEFAULT_BYTES,
                            NK_SEND_WINDOW_DEFAULT_BYTES, NK_PEER_BYTES_MAX);
    }
    for (size_t i = 0; i < window->flight_count; i++) {
        window->flights[i].in_flight = 0;
    }
}

void nk_frame_window_discard(struct nk_frame_window *window)
{
    window->flight_count = 0;
    window->in_flight = 0;
    window->sample_number = 0;
}

bool nk_frame_window_is_open(const struct nk_frame_window *window)
{
    /* Without a sample, no acknowledgment would arrive to open the window. */
    return window->in_flight < window->limit.bytes || window->sample_number == 0;
}

size_t nk_frame_window_fragment_bytes(const struct nk_frame_window *window)
{
    return nk_max_size(window->limit.bytes_min / 2,
                       nk_min_size(window->limit.bytes / 4, NK_FRAME_WINDOW_FRAME_BYTES));
}

size_t nk_frame_window_next_fragment_bytes(const struct nk_frame_window *window)
{
    size_t normal_bytes = nk_frame_window_fragment_bytes(window);
    size_t free_bytes = window->limit.bytes - nk_min_size(window->limit.bytes, window->in_flight);
    return nk_min_size(normal_bytes, nk_max_size(free_bytes, normal_bytes / 4));
}

bool nk_frame_window_needs_acknowledgment(const struct nk_frame_window *window, size_t bytes,
                                          uint64_t now_us)
{
    /* The frame that fills the window is always sampled, even if it is short, because the window
     * grows in proportion to the sampled bytes in flight. */
    bool fills_window =
        window->in_flight < window->limit.bytes && window->in_flight + bytes >= window->limit.bytes;
    return fills_window || window->unsampled + bytes >= nk_frame_window_fragment_bytes(window) ||
           now_us - window->sampled_us >= SAMPLE_INTERVAL_US;
}

void nk_frame_window_add(struct nk_frame_window *window, uint64_t number, size_t bytes,
                         uint64_t now_us)
{
    bool sampled = nk_frame_window_needs_acknowledgment(window, bytes, now_us);
    struct nk_frame_flight flight = {.number = number, .sent_us = now_us, .bytes = bytes};
    window->in_flight += bytes;
    window->unsampled += bytes;
    if (sampled) {
        flight.in_flight = window->in_flight;
        window->sample_number = number;
        window->sampled_us = now_us;
        window->unsampled = 0;
    }
    if (window->flight_count == NK_FRAME_WINDOW_FLIGHTS_MAX) {
        flight.bytes += window->flights[--window->flight_count].bytes;
    }
    window->flights[window->flight_count++] = flight;
}

void nk_frame_window_acknowledge(struct nk_frame_window *window, uint64_t number, uint64_t now_us)
{
    const struct nk_frame_flight *sample = NULL;
    size_t count = 0;
    for (; count < window->flight_count && window->flights[count].number <= number; count++) {
        const struct nk_frame_flight *flight = &window->flights[count];
        window->in_flight -= flight->bytes;
        sample = flight->in_flight != 0 ? flight : sample;
    }
    if (sample != NULL) {
        nk_send_window_acknowledge(&window->limit, sample->in_flight, now_us - sample->sent_us,
                                   now_us);
    }
    window->flight_count -= count;
    memmove(window->flights, window->flights + count,
            window->flight_count * sizeof *window->flights);
    if (number >= window->sample_number) {
        window->sample_number = 0;
        nk_send_window_restart_if_idle(&window->limit, now_us);
    }
}
