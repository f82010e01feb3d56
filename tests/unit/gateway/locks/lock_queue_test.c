#include "services/gateway/locks/lock_queue.h"

#include <criterion/criterion.h>

#define YIELD_US ((uint64_t)16000)

static struct lock_queue queue;
static struct lock_waiter waiters[3];
static uint64_t now_us;

static void set_key(enum lock_key_state key)
{
    lock_queue_set_key(&queue, key, YIELD_US, now_us);
}

static void setup(void)
{
    now_us = NK_US_PER_SEC;
    lock_queue_init(&queue);
    for (size_t i = 0; i < 3; i++) {
        lock_queue_add(&queue, &waiters[i]);
    }
}

/* Waits for the next turn, checks its waiter, and returns the time that has passed. */
static uint64_t expect_turn(size_t waiter)
{
    uint64_t start_us = now_us;
    cr_assert_neq(lock_queue_next_us(&queue), UINT64_MAX);
    now_us = nk_max_u64(now_us, lock_queue_next_us(&queue));
    cr_assert_eq(lock_queue_advance(&queue, now_us).turn, &waiters[waiter]);
    cr_assert_null(lock_queue_advance(&queue, now_us).turn);
    return now_us - start_us;
}

static void hand_over_elsewhere(void)
{
    set_key(LOCK_KEY_HELD);
    set_key(LOCK_KEY_FREE);
}

/* Lets a waiter acquire the lock, release it, and join the queue again. */
static void win(size_t waiter)
{
    set_key(LOCK_KEY_HELD);
    lock_queue_remove(&queue, &waiters[waiter]);
    lock_queue_add(&queue, &waiters[waiter]);
    set_key(LOCK_KEY_FREE);
}

TestSuite(lock_queue, .init = setup);

Test(lock_queue, turns_require_a_free_key)
{
    cr_assert_null(lock_queue_advance(&queue, now_us).turn);
    set_key(LOCK_KEY_HELD);
    cr_assert_null(lock_queue_advance(&queue, now_us).turn);
    set_key(LOCK_KEY_FREE);
    cr_assert_eq(expect_turn(0), 0);
}

Test(lock_queue, loser_keeps_its_position_and_a_canceled_turn_passes_on)
{
    set_key(LOCK_KEY_FREE);
    (void)expect_turn(0);
    hand_over_elsewhere();
    (void)expect_turn(0);
    lock_queue_remove(&queue, &waiters[0]);
    cr_assert_eq(expect_turn(1), 0);
}

Test(lock_queue, unresponsive_waiter_costs_one_turn_per_penalty)
{
    set_key(LOCK_KEY_FREE);
    (void)expect_turn(0);
    cr_assert_eq(expect_turn(1), LOCK_TURN_US);
    for (size_t i = 0; i < 10; i++) {
        win(1 + i % 2);
        cr_assert_leq(expect_turn(2 - i % 2), YIELD_US);
    }
    now_us += LOCK_PENALTY_US;
    win(1);
    (void)expect_turn(0);
    cr_assert_eq(expect_turn(2), LOCK_TURN_US);
}

Test(lock_queue, unresponsive_waiters_rotate_until_another_arrives)
{
    lock_queue_remove(&queue, &waiters[2]);
    set_key(LOCK_KEY_FREE);
    for (size_t i = 0; i < 5; i++) {
        (void)expect_turn(i % 2);
    }
    lock_queue_add(&queue, &waiters[2]);
    cr_assert_eq(expect_turn(2), 0);
}

Test(lock_queue, waiter_that_always_loses_is_skipped)
{
    set_key(LOCK_KEY_FREE);
    for (size_t i = 0; i < LOCK_LOSSES_MAX; i++) {
        (void)expect_turn(0);
        now_us += LOCK_TURN_US / 2;
        hand_over_elsewhere();
    }
    (void)expect_turn(1);
}

Test(lock_queue, outage_preserves_the_order)
{
    set_key(LOCK_KEY_FREE);
    (void)expect_turn(0);
    (void)expect_turn(1);
    set_key(LOCK_KEY_UNKNOWN);
    cr_assert_eq(lock_queue_next_us(&queue), UINT64_MAX);
    set_key(LOCK_KEY_FREE);
    cr_assert_eq(expect_turn(0), 0);
}

Test(lock_queue, winner_yields_less_after_each_loss)
{
    set_key(LOCK_KEY_FREE);
    (void)expect_turn(0);
    win(0);
    cr_assert_eq(expect_turn(1), YIELD_US);
    hand_over_elsewhere();
    cr_assert_eq(expect_turn(1), YIELD_US / 2);
    hand_over_elsewhere();
    cr_assert_eq(expect_turn(1), YIELD_US / 4);
}

Test(lock_queue, lone_gateway_rarely_yields)
{
    set_key(LOCK_KEY_FREE);
    uint64_t delay_us = 0;
    for (size_t i = 0; i <= 10 * LOCK_YIELD_WINS_MAX; i++) {
        delay_us += expect_turn(i % 3);
        win(i % 3);
    }
    cr_assert_eq(delay_us, (4 + 10) * YIELD_US);
}
