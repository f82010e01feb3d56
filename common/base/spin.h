#pragma once

/* A lock for a few instructions, for libraries that know no threads of the system. */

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
