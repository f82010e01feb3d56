#include "send_window.h"

#define IDLE_PERIOD_US   (5 * NK_US_PER_SEC)

/* Each sender adds the minimum window size divided by this value to its target window, so that
 * senders that share a bottleneck converge to equal window sizes. */
#define FAIRNESS_DIVISOR 8

void nk_send_window_init(struct nk_send_window *window, size_t bytes_max)
{
    *window = (struct nk_send_window){
        .bytes = NK_SEND_WINDOW_BYTES_MIN,
        .bytes_min = NK_SEND_WINDOW_BYTES_MIN,
        .bytes_max = nk_max_size(bytes_max, NK_SEND_WINDOW_BYTES_MIN),
    };
}

void nk_send_window_acknowledge(struct nk_send_window *window, size_t in_flight,
                                uint64_t round_trip_us, uint64_t now_us)
{
    /* A sample taken under load may only lower the idle round-trip estimate. Otherwise, the sender
     * would mistake the queueing delay that it causes for propagation delay, and would keep growing
     * the window. */
    if (in_flight <= window->bytes_min || !window->idle.measured ||
        round_trip_us < nk_round_trip_get(&window->idle)) {
        nk_round_trip_add(&window->idle, round_trip_us, now_us, IDLE_PERIOD_US);
    }
    uint64_t idle_us = nk_round_trip_get(&window->idle);
    uint64_t permitted_us = idle_us + NK_SEND_WINDOW_DELAY_US;
    uint64_t target_bytes = in_flight * permitted_us / nk_max_u64(round_trip_us, 1) +
                            window->bytes_min / FAIRNESS_DIVISOR;
    uint64_t bytes = window->bytes;
    window->queueing = round_trip_us > idle_us + NK_SEND_WINDOW_DELAY_US / 2;
    if (round_trip_us > permitted_us) {
        /* One sample at most halves the window, because the receiver may have been paused. */
        bytes = nk_max_u64(target_bytes, bytes / 2);
    } else {
        /* While the queueing delay is low, the path's capacity is unknown, so the window doubles
         * every round trip. The window never grows beyond twice the number of bytes that were
         * actually in flight. */
        bytes = nk_max_u64(bytes, window->queueing ? nk_min_u64(target_bytes, 2 * in_flight)
                                                   : 2 * in_flight);
    }
    window->bytes = (size_t)nk_min_u64(nk_max_u64(bytes, window->bytes_min), window->bytes_max);
}
