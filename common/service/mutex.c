#include "common/service/mutex.h"

void nk_mutex_init(struct nk_mutex *mutex)
{
    (void)pthread_mutex_init(&mutex->handle, NULL);
}

void nk_mutex_deinit(struct nk_mutex *mutex)
{
    (void)pthread_mutex_destroy(&mutex->handle);
}

void nk_mutex_lock(struct nk_mutex *mutex)
{
    (void)pthread_mutex_lock(&mutex->handle);
}

void nk_mutex_unlock(struct nk_mutex *mutex)
{
    (void)pthread_mutex_unlock(&mutex->handle);
}
