#pragma once

/* Decides which waiter of one lock gets a turn to create the lock's key. README.md explains the
 * rules. This module performs no I/O, and times are microseconds on the monotonic clock. */

#include "common/base/list.h"
#include "common/base/units.h"

/* A waiter *misses* its turn if the key still does not exist after this time. */
#define LOCK_TURN_US        ((uint64_t)NK_US_PER_SEC)

/* A waiter also misses its turn once it has lost this many turns over at least this time. An
 * unresponsive waiter never reaches LOCK_TURN_US while other gateways keep taking the lock. */
#define LOCK_LOSSES_MAX     16
#define LOCK_LOSING_US      ((uint64_t)(5 * NK_US_PER_SEC))

/* After a missed turn, the other waiters have priority for this long. */
#define LOCK_PENALTY_US     ((uint64_t)(10 * NK_US_PER_SEC))

/* A gateway that keeps winning the lock yields at least once in this many handovers. */
#define LOCK_YIELD_WINS_MAX 16

enum lock_key_state { LOCK_KEY_UNKNOWN, LOCK_KEY_HELD, LOCK_KEY_FREE };

/* The fields of both structs are read-only for the caller. */
struct lock_waiter {
    struct nk_list link;

    /* The time of the last missed turn, or 0 if the waiter is considered responsive. */
    uint64_t missed_us;

    /* The number of turns that ended because the key was created, and the time of the first. */
    uint32_t lost_count;
    uint64_t first_lost_us;
};

struct lock_queue {
    /* The waiters in the order of their arrival. */
    struct nk_list waiters;
    enum lock_key_state key;

    /* The waiter that has the turn, or NULL. */
    struct lock_waiter *turn;

    /* The end of the turn, or the earliest start of the next turn if `turn` is NULL. */
    uint64_t due_us;

    /* Until this time, a waiter that has missed a turn gets another only if all waiters have. */
    uint64_t penalty_end_us;

    /* The numbers of consecutive handovers that this queue has won and lost. One of them is 0.
     * `has_won` is set if a waiter appears to have acquired the lock since it last became free. */
    uint32_t win_count;
    uint32_t loss_count;
    bool has_won;
};

struct lock_step {
    /* The waiter whose turn has just begun, or NULL. */
    struct lock_waiter *turn;
    bool has_timed_out;
};

void lock_queue_init(struct lock_queue *queue);
void lock_queue_add(struct lock_queue *queue, struct lock_waiter *waiter);
void lock_queue_remove(struct lock_queue *queue, struct lock_waiter *waiter);

/* Records the state of the key. Every change must be reported, even if a later one is already
 * known. `yield_us` is the longest time by which the next turn is delayed in favor of other
 * gateways. */
void lock_queue_set_key(struct lock_queue *queue, enum lock_key_state key, uint64_t yield_us,
                        uint64_t now_us);

/* Forgets all missed turns, because the cluster may have been unable to accept the writes. */
void lock_queue_forget_misses(struct lock_queue *queue);

/* Ends and starts the turns that are due. Call it after the functions above, and at the time that
 * lock_queue_next_us returns. */
struct lock_step lock_queue_advance(struct lock_queue *queue, uint64_t now_us);

/* Returns the time of the next step, or UINT64_MAX. */
uint64_t lock_queue_next_us(const struct lock_queue *queue);
