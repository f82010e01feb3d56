#include "tests/bench/engine/env.h"

#include <poll.h>
#include <time.h>
#include <unistd.h>

#include "common/base/units.h"
#include "tests/bench/engine/process.h"

/* This matches the default of a node. */
#define READ_THREADS 2

void engine_env_open(struct engine_env *env, const char *directory)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    long cores = sysconf(_SC_NPROCESSORS_ONLN);
    const struct env_posix_worker_options threads = {
        .read_threads = READ_THREADS,
        .background_threads = cores > 0 ? (unsigned)cores : 1,
    };
    if (env_posix_fs_open(directory, &env->posix_fs, &reason) != NK_OK ||
        env_posix_worker_open(&threads, &env->posix_worker, &reason) != NK_OK) {
        bench_fail("%s", memory);
    }
    env->clock = env_posix_clock();
    env->fs = env_posix_fs(env->posix_fs);
    env->worker = env_posix_worker(env->posix_worker);
    env->source = env_posix_loop_source(env->posix_worker);
}

void engine_env_sleep(const struct engine_env *env, uint64_t us)
{
    const struct nk_loop_source *source = &env->source;
    if (!source->ops->sleep(source->ctx, env->wakeups)) {
        return;
    }
    struct pollfd wait = {.fd = source->fd, .events = POLLIN};
    struct timespec limit = {(time_t)(us / NK_US_PER_SEC), (long)(us % NK_US_PER_SEC) * 1000};
    int ready = ppoll(&wait, 1, us == UINT64_MAX ? NULL : &limit, NULL);
    source->ops->awake(source->ctx, ready > 0);
}
