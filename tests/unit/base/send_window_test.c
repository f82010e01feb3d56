#include <criterion/criterion.h>

#include "common/base/send_window.h"

#define BYTES_MAX ((size_t)(8 * NK_MIB))

TestSuite(base_send_window, .timeout = 10);

/* A bottleneck with an unlimited queue. */
struct path {
    uint64_t idle_us;
    uint64_t bytes_per_s;
    uint64_t now_us;
};

/* Lets the senders keep their windows full for a number of round trips. Returns the last round-trip
 * time. */
static uint64_t saturate(struct path *path, struct nk_send_window *windows, size_t count,
                         unsigned rounds)
{
    uint64_t round_trip_us = 0;
    for (unsigned round = 0; round < rounds; round++) {
        uint64_t total = 0;
        for (size_t i = 0; i < count; i++) {
            total += windows[i].bytes;
        }
        round_trip_us = nk_max_u64(path->idle_us, total * NK_US_PER_SEC / path->bytes_per_s);
        path->now_us += round_trip_us;
        for (size_t i = 0; i < count; i++) {
            nk_send_window_acknowledge(&windows[i], windows[i].bytes, round_trip_us, path->now_us);
        }
    }
    return round_trip_us;
}

static struct nk_send_window open_window(const struct path *path)
{
    struct nk_send_window window;
    nk_send_window_init(&window, NK_SEND_WINDOW_DEFAULT_BYTES, NK_SEND_WINDOW_DEFAULT_BYTES,
                        BYTES_MAX);
    nk_send_window_acknowledge(&window, 100, path->idle_us, path->now_us);
    return window;
}

Test(base_send_window, reaches_the_maximum_quickly_at_any_latency)
{
    for (uint64_t idle_us = 50; idle_us <= 500 * NK_US_PER_MS; idle_us *= 10) {
        struct path path = {.idle_us = idle_us, .bytes_per_s = NK_GIB};
        struct nk_send_window window = open_window(&path);
        (void)saturate(&path, &window, 1, 8);
        cr_expect_eq(window.bytes, BYTES_MAX);
    }
}

Test(base_send_window, fills_a_slow_path_and_keeps_its_queue_short)
{
    for (uint64_t idle_us = 50; idle_us <= 500 * NK_US_PER_MS; idle_us *= 10) {
        struct path path = {.idle_us = idle_us, .bytes_per_s = 2500000};
        struct nk_send_window window = open_window(&path);
        uint64_t queue_us = saturate(&path, &window, 1, 10000) - idle_us;
        cr_expect_geq(queue_us, NK_SEND_WINDOW_DELAY_US / 2);
        cr_expect_leq(queue_us, NK_SEND_WINDOW_DELAY_US * 5 / 4);
    }
}

Test(base_send_window, adapts_to_bandwidth_and_latency_changes)
{
    struct path path = {.idle_us = 100, .bytes_per_s = NK_GIB};
    struct nk_send_window window = open_window(&path);
    (void)saturate(&path, &window, 1, 20);
    path.bytes_per_s = 2500000;
    cr_expect_leq(saturate(&path, &window, 1, 8), NK_SEND_WINDOW_DELAY_US * 5 / 4);
    path.bytes_per_s = NK_GIB;
    path.idle_us = 500 * NK_US_PER_MS;
    (void)saturate(&path, &window, 1, 40);
    cr_expect_eq(window.bytes, BYTES_MAX);
}

Test(base_send_window, shares_the_bottleneck_with_a_late_sender)
{
    struct path path = {.idle_us = 1000, .bytes_per_s = 2500000};
    struct nk_send_window windows[2] = {open_window(&path), open_window(&path)};
    (void)saturate(&path, windows, 1, 100);
    cr_expect_leq(saturate(&path, windows, 2, 1000), NK_SEND_WINDOW_DELAY_US * 5 / 4);
    cr_expect_geq(windows[1].bytes, windows[0].bytes / 2);
    cr_expect_geq(windows[0].bytes, windows[1].bytes / 2);
}

Test(base_send_window, does_not_grow_when_underused)
{
    struct path path = {.idle_us = 100, .bytes_per_s = NK_GIB};
    struct nk_send_window window = open_window(&path);
    for (uint64_t i = 0; i < 1000; i++) {
        nk_send_window_acknowledge(&window, 1000, path.idle_us, i * NK_US_PER_SEC);
    }
    cr_expect_eq(window.bytes, NK_SEND_WINDOW_DEFAULT_BYTES);
}

Test(base_send_window, one_late_sample_at_most_halves_the_window_after_an_idle_period)
{
    struct path path = {.idle_us = 150 * NK_US_PER_MS, .bytes_per_s = NK_GIB};
    struct nk_send_window window = open_window(&path);
    (void)saturate(&path, &window, 1, 8);
    nk_send_window_acknowledge(&window, 40 * NK_KIB, 175 * NK_US_PER_MS, path.now_us);
    nk_send_window_restart_if_idle(&window, path.now_us + NK_US_PER_SEC);
    cr_expect_eq(window.bytes, BYTES_MAX / 2);
}
