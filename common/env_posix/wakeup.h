#pragma once

/* Wakes an event loop that may be sleeping in poll(), without a system call if the loop is awake.
 *
 * The state is a single atomic word. Bit 0 is set while the loop sleeps, and the other bits count
 * wakeups. The loop reads the word before it checks for work. To sleep, it sets bit 0 with a
 * compare-and-swap, which fails if a wakeup has occurred since that read. A waker increments the
 * count. Only the waker that clears bit 0 writes to the eventfd, so concurrent wakeups are
 * coalesced.
 *
 * Writes that precede wakeup_signal() are visible to the loop once it has seen the new count. */

#include <stdatomic.h>
#include <stdint.h>

#include "common/base/err.h"

struct wakeup {
    _Atomic uint64_t word;

    /* An eventfd that becomes readable if the loop is woken while it sleeps. */
    int fd;
};

/* Returns NK_IO and sets errno if the eventfd cannot be created. */
enum nk_err wakeup_init(struct wakeup *wakeup);
void wakeup_deinit(struct wakeup *wakeup);

/* Wakes the loop. May be called on any thread. */
void wakeup_signal(struct wakeup *wakeup);

/* Returns the current state. This function and the following ones run on the event loop thread. */
uint64_t wakeup_word(struct wakeup *wakeup);

/* Marks the loop as sleeping. Returns false if there has been a wakeup since `seen` was read. */
bool wakeup_wait(struct wakeup *wakeup, uint64_t seen);

/* Marks the loop as awake. `readable` is the result of polling `fd`. */
void wakeup_awake(struct wakeup *wakeup, bool readable);
