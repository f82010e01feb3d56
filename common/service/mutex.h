#pragma once

/* A non-recursive mutex. Code calls pthread_mutex_* directly only if it needs a condition variable,
 * recursive locking or static initialization.
 *
 * A waiting thread sleeps instead of spinning, because the holder may be a background worker with a
 * low priority. On a busy machine, a spinning event loop would deny that worker the CPU time that
 * it needs to release the lock. */

#include <pthread.h>

struct nk_mutex {
    pthread_mutex_t handle;
};

void nk_mutex_init(struct nk_mutex *mutex);

/* Destroys the mutex, which must not be locked. */
void nk_mutex_deinit(struct nk_mutex *mutex);

/* Locks the mutex. May be called on any thread that does not already hold it. */
void nk_mutex_lock(struct nk_mutex *mutex);

/* Unlocks the mutex. Must be called on the thread that locked it. */
void nk_mutex_unlock(struct nk_mutex *mutex);
