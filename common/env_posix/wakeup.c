#include "wakeup.h"

#include <sys/eventfd.h>
#include <unistd.h>

#include "common/base/assert.h"

#define ASLEEP ((uint64_t)1)
#define WAKEUP ((uint64_t)2)

enum nk_err wakeup_init(struct wakeup *wakeup)
{
    atomic_init(&wakeup->word, 0);
    wakeup->fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    return wakeup->fd >= 0 ? NK_OK : NK_IO;
}

void wakeup_deinit(struct wakeup *wakeup)
{
    (void)close(wakeup->fd);
    wakeup->fd = -1;
}

void wakeup_signal(struct wakeup *wakeup)
{
    uint64_t before = atomic_fetch_add_explicit(&wakeup->word, WAKEUP, memory_order_acq_rel);
    if ((before & ASLEEP) == 0) {
        return;
    }
    before = atomic_fetch_and_explicit(&wakeup->word, ~ASLEEP, memory_order_acq_rel);
    if ((before & ASLEEP) != 0) {
        eventfd_t one = 1;

        /* The write cannot fail because the eventfd counter stays far below its maximum. */
        int failed = eventfd_write(wakeup->fd, one);
        NK_ASSERT(failed == 0);
    }
}

uint64_t wakeup_word(struct wakeup *wakeup)
{
    uint64_t word = atomic_load_explicit(&wakeup->word, memory_order_acquire);
    NK_ASSERT((word & ASLEEP) == 0);
    return word;
}

bool wakeup_wait(struct wakeup *wakeup, uint64_t seen)
{
    NK_ASSERT((seen & ASLEEP) == 0);
    return atomic_compare_exchange_strong_explicit(&wakeup->word, &seen, seen | ASLEEP,
                                                   memory_order_acq_rel, memory_order_acquire);
}

/* Bit 0 is still set if poll() timed out or another descriptor woke the loop. A waker that has just
 * cleared the bit may write to the eventfd later, which causes a harmless spurious wakeup. */
void wakeup_awake(struct wakeup *wakeup, bool readable)
{
    atomic_fetch_and_explicit(&wakeup->word, ~ASLEEP, memory_order_acq_rel);
    if (readable) {
        eventfd_t count;
        int failed = eventfd_read(wakeup->fd, &count);
        NK_ASSERT(failed == 0);
    }
}
