#pragma once

/* A spinlock for very short critical sections in libraries that must not depend on pthreads. */

#include <stdatomic.h>

static inline void nk_spin_lock(atomic_flag *flag)
{
    while (atomic_flag_test_and_set_explicit(flag, memory_order_acquire)) {
    }
}

static inline void nk_spin_unlock(atomic_flag *flag)
{
    atomic_flag_clear_explicit(flag, memory_order_release);
}
