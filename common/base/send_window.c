#include "send_window.h"

#include "assert.h"

#define IDLE_PERIOD_US   (5 * NK_US_PER_SEC)

/* Each sender adds the minimum window size divided by this value to its target window, so that
 * senders that share a bottleneck converge to equal window sizes. */
#define FAIRNESS_DIVISOR 8

/* When a sender has the bottleneck link to itself, its window grows until it causes the full target
 * queueing delay. If several such senders start a burst at the same time, their delays add up
 * before any sender can react. After an idle period of PAUSE_US, the window is therefore reduced to
 * a size that causes a queueing delay of only RESTART_DELAY_US. */
#define RESTART_DELAY_US (20 * NK_US_PER_MS)
#define PAUSE_US         (100 * NK_US_PER_MS)

void nk_send_window_init(struct nk_send_window *window, size_t bytes_min, size_t initial_bytes,
                         size_t bytes_max)
{
    NK_ASSERT(0 < bytes_min && bytes_min <= initial_bytes && initial_bytes <= bytes_max);
    *window = (struct nk_send_window){
        .bytes = initial_bytes,
        .bytes_min = bytes_min,
        .bytes_max = bytes_max,
        .restart_bytes = initial_bytes,
    };
}

static void adjust_restart_size(struct nk_send_window *window, size_t in_flight,
                                uint64_t round_trip_us, uint64_t now_us)
{
    uint64_t permitted_us = nk_round_trip_get(&window->idle) + RESTART_DELAY_US;

    /* The divisor is positive because it exceeds permitted_us. */
    /* NOLINTNEXTLINE(clang-analyzer-core.DivideZero) */
    size_t bytes = round_trip_us > permitted_us ? (size_t)(in_flight * permitted_us / round_trip_us)
                                                : nk_max_size(window->restart_bytes, 2 * in_flight);

    /* One sample at most halves the size, because its delay may have been caused by jitter. */
    window->restart_bytes =
        nk_max_size(nk_max_size(bytes, window->restart_bytes / 2), window->bytes_min);
    window->used_us = now_us;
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
    if (in_flight >= window->bytes_min) {
        adjust_restart_size(window, in_flight, round_trip_us, now_us);
    }
}

void nk_send_window_restart_if_idle(struct nk_send_window *window, uint64_t now_us)
{
    if (now_us - window->used_us >= PAUSE_US) {
        window->bytes = nk_min_size(window->bytes, window->restart_bytes);
    }
}
