#include "services/gateway/locks/lock_queue.h"

/* A queue that has lost this many handovers no longer yields. */
#define YIELD_LOSSES_MAX 32

void lock_queue_init(struct lock_queue *queue)
{
    *queue = (struct lock_queue){.loss_count = YIELD_LOSSES_MAX};
    nk_list_init(&queue->waiters);
}

void lock_queue_add(struct lock_queue *queue, struct lock_waiter *waiter)
{
    *waiter = (struct lock_waiter){0};
    nk_list_append(&queue->waiters, &waiter->link);

    /* A waiter that got its turn only for lack of other waiters must not delay the new one. */
    if (queue->turn != NULL && queue->turn->missed_us != 0 &&
        queue->due_us - LOCK_TURN_US < queue->penalty_end_us) {
        queue->turn = NULL;
        queue->due_us = 0;
    }
}

void lock_queue_remove(struct lock_queue *queue, struct lock_waiter *waiter)
{
    /* The winner's cancellation can arrive before or after the event of its write. */
    queue->has_won |= queue->turn == waiter || waiter->lost_count > 0;
    nk_list_remove(&waiter->link);
    if (queue->turn == waiter) {
        queue->turn = NULL;
        queue->due_us = 0;
    }
}

static void record_miss(struct lock_queue *queue, struct lock_waiter *waiter, uint64_t now_us)
{
    waiter->missed_us = now_us;
    waiter->lost_count = 0;
    queue->penalty_end_us = now_us + LOCK_PENALTY_US;
}

static void record_loss(struct lock_queue *queue, struct lock_waiter *waiter, uint64_t now_us)
{
    if (waiter->lost_count++ == 0) {
        waiter->first_lost_us = now_us;
    }
    if (waiter->lost_count >= LOCK_LOSSES_MAX && now_us >= waiter->first_lost_us + LOCK_LOSING_US) {
        record_miss(queue, waiter, now_us);
    }
}

/* Counts the handover that has just ended, and returns the delay of the next turn. The delay halves
 * with each loss, so the gateway that has waited longest starts first. A gateway that keeps winning
 * is probably alone, and yields only after 1, 2, 4, 8 and then every 16 wins. */
static uint64_t count_handover(struct lock_queue *queue, uint64_t yield_us)
{
    if (!queue->has_won) {
        queue->win_count = 0;
        queue->loss_count += queue->loss_count < YIELD_LOSSES_MAX;
        return yield_us >> queue->loss_count;
    }
    queue->has_won = false;
    queue->loss_count = 0;
    uint32_t wins = ++queue->win_count;
    return (wins & (wins - 1)) == 0 || wins % LOCK_YIELD_WINS_MAX == 0 ? yield_us : 0;
}

void lock_queue_set_key(struct lock_queue *queue, enum lock_key_state key, uint64_t yield_us,
                        uint64_t now_us)
{
    if (key == queue->key) {
        return;
    }
    if (key == LOCK_KEY_UNKNOWN) {
        lock_queue_forget_misses(queue);
    } else if (queue->turn != NULL) {
        record_loss(queue, queue->turn, now_us);
    }
    bool is_handover = queue->key == LOCK_KEY_HELD && key == LOCK_KEY_FREE;
    queue->due_us = now_us + (is_handover ? count_handover(queue, yield_us) : 0);
    queue->turn = NULL;
    queue->key = key;
}

void lock_queue_forget_misses(struct lock_queue *queue)
{
    NK_LIST_FOR_EACH (struct lock_waiter, waiter, &queue->waiters, link) {
        waiter->missed_us = 0;
    }
}

/* Returns the oldest responsive waiter. If there is no such waiter or the penalty has ended,
 * prefers the waiter whose missed turn is the oldest. */
static struct lock_waiter *choose_waiter(const struct lock_queue *queue, uint64_t now_us)
{
    struct lock_waiter *missed = NULL;
    NK_LIST_FOR_EACH (struct lock_waiter, waiter, &queue->waiters, link) {
        if (waiter->missed_us == 0) {
            return missed != NULL && now_us >= queue->penalty_end_us ? missed : waiter;
        }
        if (missed == NULL || waiter->missed_us < missed->missed_us) {
            missed = waiter;
        }
    }
    return missed;
}

struct lock_step lock_queue_advance(struct lock_queue *queue, uint64_t now_us)
{
    if (now_us < lock_queue_next_us(queue)) {
        return (struct lock_step){0};
    }
    bool has_timed_out = queue->turn != NULL;
    if (has_timed_out) {
        record_miss(queue, queue->turn, now_us);
    }
    queue->turn = choose_waiter(queue, now_us);
    queue->due_us = now_us + LOCK_TURN_US;
    return (struct lock_step){queue->turn, has_timed_out};
}

uint64_t lock_queue_next_us(const struct lock_queue *queue)
{
    return queue->key == LOCK_KEY_FREE && !nk_list_empty(&queue->waiters) ? queue->due_us
                                                                          : UINT64_MAX;
}
