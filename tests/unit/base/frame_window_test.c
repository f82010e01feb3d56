#include <criterion/criterion.h>

#include "common/base/frame_window.h"

TestSuite(base_frame_window, .timeout = 10);

struct sender {
    struct nk_frame_window window;
    uint64_t number;
    uint64_t now_us;
};

static struct sender open_sender(void)
{
    struct sender sender = {.now_us = NK_US_PER_SEC};
    nk_frame_window_init(&sender.window, NK_FRAME_WINDOW_RPC);
    return sender;
}

/* Fills the window, and acknowledges all frames once the path has carried them. Returns the number
 * of bytes that were sent. */
static size_t send_round(struct sender *sender, uint64_t bytes_per_s)
{
    size_t sent = 0;
    while (nk_frame_window_is_open(&sender->window)) {
        size_t bytes = nk_frame_window_next_fragment_bytes(&sender->window);
        nk_frame_window_add(&sender->window, ++sender->number, bytes, sender->now_us);
        sent += bytes;
    }
    sender->now_us += 200 + sent * NK_US_PER_SEC / bytes_per_s;
    nk_frame_window_acknowledge(&sender->window, sender->number, sender->now_us);
    cr_assert_eq(sender->window.in_flight, 0);
    return sent;
}

Test(base_frame_window, shrinks_after_a_pause_only_on_a_slow_path)
{
    static const struct {
        uint64_t bytes_per_s;
        size_t steady_min, steady_max, restart_min, restart_max;
    } cases[] = {
        {2500000, 200000, 300000, 40000, 100000},
        {125000000, 8 * NK_MIB, 8 * NK_MIB, 2 * NK_MIB, 8 * NK_MIB},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct sender sender = open_sender();
        size_t steady = 0;
        for (size_t round = 0; round < 15; round++) {
            steady = send_round(&sender, cases[i].bytes_per_s);
        }
        cr_expect(steady >= cases[i].steady_min && steady <= cases[i].steady_max, "%zu", steady);
        sender.now_us += NK_US_PER_SEC;
        nk_frame_window_acknowledge(&sender.window, sender.number, sender.now_us);
        size_t restart = send_round(&sender, cases[i].bytes_per_s);
        cr_expect(restart >= cases[i].restart_min && restart <= cases[i].restart_max, "%zu",
                  restart);
    }
}

Test(base_frame_window, acknowledging_the_requested_frames_always_opens_the_window)
{
    struct sender sender = open_sender();
    uint64_t requested = 0;
    for (uint64_t number = 1; number <= 1000; number++) {
        if (nk_frame_window_needs_acknowledgment(&sender.window, 3000, sender.now_us)) {
            requested = number;
        }
        nk_frame_window_add(&sender.window, number, 3000, sender.now_us);
    }
    cr_expect_not(nk_frame_window_is_open(&sender.window));
    nk_frame_window_acknowledge(&sender.window, requested, sender.now_us + NK_US_PER_SEC);
    cr_expect(nk_frame_window_is_open(&sender.window));
}

Test(base_frame_window, an_acknowledgment_releases_exactly_the_frames_that_it_covers)
{
    struct sender sender = open_sender();
    for (uint64_t number = 1; number <= 1000; number++) {
        nk_frame_window_add(&sender.window, number, 10, sender.now_us);
    }
    nk_frame_window_acknowledge(&sender.window, 7, sender.now_us);
    cr_expect_eq(sender.window.in_flight, 9930);
    nk_frame_window_acknowledge(&sender.window, 1000, sender.now_us);
    cr_expect_eq(sender.window.in_flight, 0);
}

Test(base_frame_window, frames_on_an_old_path_do_not_grow_the_window)
{
    struct sender sender = open_sender();
    size_t initial_bytes = sender.window.limit.bytes;
    (void)send_round(&sender, NK_GIB);
    cr_assert_gt(sender.window.limit.bytes, initial_bytes);
    nk_frame_window_add(&sender.window, ++sender.number, 64 * NK_KIB, sender.now_us);
    nk_frame_window_reset_limit(&sender.window);
    cr_expect_not(nk_frame_window_is_open(&sender.window));
    nk_frame_window_acknowledge(&sender.window, sender.number, sender.now_us + 100);
    cr_expect_eq(sender.window.limit.bytes, initial_bytes);
}
