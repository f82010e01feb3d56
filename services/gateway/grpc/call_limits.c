#include "services/gateway/grpc/call_limits.h"

#include "common/base/units.h"

#define PUBLIC_STREAMS_MAX ((size_t)2048)
#define WATCH_CALLS_MAX    ((size_t)16384)

/* Initializes a pool of which one host may use `host_quarters` quarters. */
static void init_pool(struct call_pool *pool, size_t count_max, size_t host_quarters)
{
    *pool = (struct call_pool){.count_max = count_max,
                               .host_count_max = (count_max * host_quarters + 3) / 4};
    nk_host_table_init(&pool->hosts, sizeof(struct nk_host));
}

void call_limits_init(struct call_limits *limits, size_t count_max)
{
    *limits = (struct call_limits){.lock = PTHREAD_MUTEX_INITIALIZER};
    init_pool(&limits->pools[CALL_KIND_ORDINARY], count_max, 3);
    init_pool(&limits->pools[CALL_KIND_PUBLIC_STREAM],
              nk_min_size(PUBLIC_STREAMS_MAX, count_max / 8), 2);
    init_pool(&limits->pools[CALL_KIND_WATCH], nk_min_size(WATCH_CALLS_MAX, count_max / 2), 3);
}

void call_limits_deinit(struct call_limits *limits)
{
    for (size_t i = 0; i < CALL_KIND_COUNT; i++) {
        nk_host_table_deinit(&limits->pools[i].hosts);
    }
    (void)pthread_mutex_destroy(&limits->lock);
}

static bool is_host_full(const struct call_pool *pool, const struct nk_endpoint *peer)
{
    return pool->count >= pool->host_count_max && !nk_endpoint_is_localhost(peer) &&
           nk_host_table_count(&pool->hosts, peer) >= pool->host_count_max;
}

static const char *find_rejection(const struct call_limits *limits, enum call_kind kind,
                                  const struct nk_endpoint *peer)
{
    static const char *const texts[CALL_KIND_COUNT] = {
        [CALL_KIND_ORDINARY] = "OVERLOADED: too many calls are in progress",
        [CALL_KIND_PUBLIC_STREAM] = "OVERLOADED: too many health and reflection streams are open",
        [CALL_KIND_WATCH] = "OVERLOADED: too many watch calls are open; use MultiWatch to share a "
                            "call among watches",
    };
    const struct call_pool *all = &limits->pools[CALL_KIND_ORDINARY];
    const struct call_pool *pool = &limits->pools[kind];
    if (is_host_full(all, peer)) {
        return "OVERLOADED: this client host has too many calls in progress";
    }
    if (all->count >= all->count_max) {
        return texts[CALL_KIND_ORDINARY];
    }
    return pool->count >= pool->count_max || is_host_full(pool, peer) ? texts[kind] : NULL;
}

static void add_call(struct call_pool *pool, const struct nk_endpoint *peer)
{
    pool->count++;
    (void)nk_host_table_acquire(&pool->hosts, peer);
}

static void remove_call(struct call_pool *pool, const struct nk_endpoint *peer)
{
    pool->count--;
    nk_host_table_release(&pool->hosts, peer);
}

const char *call_limits_acquire(struct call_limits *limits, enum call_kind kind,
                                const struct nk_endpoint *peer)
{
    (void)pthread_mutex_lock(&limits->lock);
    const char *rejection = find_rejection(limits, kind, peer);
    if (rejection == NULL) {
        add_call(&limits->pools[CALL_KIND_ORDINARY], peer);
        if (kind != CALL_KIND_ORDINARY) {
            add_call(&limits->pools[kind], peer);
        }
    }
    (void)pthread_mutex_unlock(&limits->lock);
    return rejection;
}

void call_limits_release(struct call_limits *limits, enum call_kind kind,
                         const struct nk_endpoint *peer)
{
    (void)pthread_mutex_lock(&limits->lock);
    remove_call(&limits->pools[CALL_KIND_ORDINARY], peer);
    if (kind != CALL_KIND_ORDINARY) {
        remove_call(&limits->pools[kind], peer);
    }
    (void)pthread_mutex_unlock(&limits->lock);
}
