#include <criterion/criterion.h>

#include "services/shardhost/engine/lineage/history.h"

TestSuite(lineage_history, .timeout = 20);

/* Starts the next incarnation, and returns its initial state. */
static struct history_point restart(struct history *history, uint64_t run, uint64_t position)
{
    uint64_t incarnation = history->run_count > 0 ? history_current(history).incarnation + 1 : 1;
    history_start_run(history, incarnation, run, position);
    return history_current(history);
}

Test(lineage_history, restarts_contain_every_earlier_state)
{
    struct history history = {0};
    struct history_point seen = restart(&history, 11, 0);
    seen.position = 50;
    (void)restart(&history, 12, 50);
    cr_expect_not(history_contradicts(&history, seen));
    (void)restart(&history, 13, 90);
    cr_expect_not(history_contradicts(&history, seen));
    cr_expect_not(history_contradicts(&history, (struct history_point){0}));
}

Test(lineage_history, copy_of_a_running_store_is_detected_however_far_it_catches_up)
{
    struct history copy = {0};
    struct history_point seen = restart(&copy, 11, 0);
    copy.admitted_incarnation = 1;
    seen.position = 51;
    for (uint64_t i = 0; i < 10 * HISTORY_RUNS_MAX; i++) {
        (void)restart(&copy, 100 + i, 50 + i);
        cr_assert(history_contradicts(&copy, seen));
    }
}

Test(lineage_history, copy_of_a_stopped_store_is_detected_however_far_it_catches_up)
{
    struct history original = {0};
    for (uint64_t i = 0; i < 2 * HISTORY_RUNS_MAX; i++) {
        original.admitted_incarnation = restart(&original, 1 + i, 0).incarnation;
    }
    struct history copy = original;
    struct history_point seen = restart(&original, 999, 0);
    for (uint64_t i = 0; i < 10 * HISTORY_RUNS_MAX; i++) {
        (void)restart(&copy, 1000 + i, i);
        cr_assert(history_contradicts(&copy, seen));
    }
}

Test(lineage_history, copy_from_before_the_first_recorded_run_is_detected)
{
    struct history copy = {0};
    history_start_run(&copy, 9, 12, 100);
    cr_expect(history_contradicts(&copy, (struct history_point){.incarnation = 7, .run = 11}));
}

Test(lineage_history, crash_loop_keeps_the_last_admitted_run)
{
    struct history history = {0};
    struct history_point recorded = restart(&history, 11, 0);
    history.admitted_incarnation = recorded.incarnation;

    /* A peer also admitted this incarnation, but the process crashed before it could record the
     * admission. */
    struct history_point unrecorded = restart(&history, 12, 0);
    for (uint64_t i = 0; i < 10 * HISTORY_RUNS_MAX; i++) {
        struct history_point latest = restart(&history, 100 + i, 0);
        cr_assert_not(history_contradicts(&history, recorded));
        cr_assert_not(history_contradicts(&history, unrecorded));
        cr_assert_not(history_contradicts(&history, latest));
    }
}

Test(lineage_history, discarded_run_is_not_evidence)
{
    struct history history = {0};
    struct history_point seen = restart(&history, 11, 0);
    for (uint64_t i = 0; i < 3 * HISTORY_RUNS_MAX; i++) {
        history.admitted_incarnation = restart(&history, 100 + i, i).incarnation;
        cr_assert_not(history_contradicts(&history, seen));
    }
}

Test(lineage_history, encoding_round_trips_and_detects_corruption)
{
    struct history history = {5, 7, 8, HISTORY_DUPLICATE, 9, {{0}}, 0};
    for (uint64_t i = 0; i < HISTORY_RUNS_MAX; i++) {
        (void)restart(&history, 100 + i, 3 * i);
    }
    struct nk_buf bytes = {0};
    struct nk_buf again = {0};
    struct history decoded;
    history_encode(&history, &bytes);
    cr_assert_eq(history_decode(nk_buf_bytes(&bytes), &decoded), NK_OK);
    cr_expect_eq(decoded.verdict, HISTORY_DUPLICATE);
    cr_expect_eq(decoded.run_count, HISTORY_RUNS_MAX);
    history_encode(&decoded, &again);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&bytes), nk_buf_bytes(&again)));
    for (size_t i = 0; i < bytes.size; i++) {
        cr_assert_eq(history_decode(nk_bytes_of(bytes.data, i), &decoded), NK_CORRUPT);
        bytes.data[i] ^= 1;
        cr_assert_eq(history_decode(nk_buf_bytes(&bytes), &decoded), NK_CORRUPT);
        bytes.data[i] ^= 1;
    }
    nk_buf_deinit(&bytes);
    nk_buf_deinit(&again);
}
