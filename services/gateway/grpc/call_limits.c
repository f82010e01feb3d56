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
    nk_shares_init(&pool->shares, NK_SHARE_ITEMS);
}

void call_limits_init(struct call_limits *limits, size_t count_max, size_t heartbeats_max)
{
    *limits = (struct call_limits){.lock = PTHREAD_MUTEX_INITIALIZER};
    init_pool(&limits->pools[CALL_KIND_ORDINARY], count_max, 3);
    init_pool(&limits->pools[CALL_KIND_PUBLIC_STREAM],
              nk_min_size(PUBLIC_STREAMS_MAX, count_max / 8), 2);
    init_pool(&limits->pools[CALL_KIND_WATCH], nk_min_size(WATCH_CALLS_MAX, count_max / 2), 3);
    init_pool(&limits->pools[CALL_KIND_HEARTBEAT], heartbeats_max, 3);
    nk_map_init(&limits->heartbeat_counts);
}

void call_limits_deinit(struct call_limits *limits)
{
    for (size_t i = 0; i < CALL_KIND_COUNT; i++) {
        nk_host_table_deinit(&limits->pools[i].hosts);
        nk_shares_deinit(&limits->pools[i].shares);
    }
    nk_map_deinit(&limits->heartbeat_counts);
    (void)pthread_mutex_destroy(&limits->lock);
}

static bool is_host_full(const struct call_pool *pool, const struct call_owner *owner)
{
    return pool->count >= pool->host_count_max && !nk_endpoint_is_localhost(&owner->peer) &&
           nk_host_table_count(&pool->hosts, &owner->peer) >= pool->host_count_max &&
           !nk_shares_is_light(&pool->shares, owner->user, 1, pool->count_max);
}

static bool is_full(const struct call_pool *pool, const struct call_owner *owner)
{
    return !nk_shares_allow(&pool->shares, owner->user, 1, pool->count, pool->count_max);
}

static struct nk_bytes connection_key(const struct call_owner *owner)
{
    return nk_bytes_of(&owner->peer, sizeof owner->peer);
}

static size_t heartbeat_count(const struct call_limits *limits, const struct call_owner *owner)
{
    return (uintptr_t)nk_map_get(&limits->heartbeat_counts, connection_key(owner));
}

static void set_heartbeat_count(struct call_limits *limits, const struct call_owner *owner,
                                size_t count)
{
    if (count > 0) {
        (void)nk_map_put(&limits->heartbeat_counts, connection_key(owner),
                         (void *)(uintptr_t)count);
    } else {
        (void)nk_map_remove(&limits->heartbeat_counts, connection_key(owner));
    }
}

static const char *find_rejection(const struct call_limits *limits, enum call_kind kind,
                                  const struct call_owner *owner)
{
    static const char *const texts[CALL_KIND_COUNT] = {
        [CALL_KIND_ORDINARY] = "OVERLOADED: too many calls are in progress",
        [CALL_KIND_PUBLIC_STREAM] = "OVERLOADED: too many health and reflection streams are open",
        [CALL_KIND_WATCH] = ("OVERLOADED: too many watch calls are open; use MultiWatch to share a "
                             "call among watches"),
        [CALL_KIND_HEARTBEAT] = "OVERLOADED: too many Heartbeat streams are open",
    };
    const struct call_pool *all = &limits->pools[CALL_KIND_ORDINARY];
    const struct call_pool *pool = &limits->pools[kind];
    if (kind == CALL_KIND_HEARTBEAT) {
        if (heartbeat_count(limits, owner) >= CALL_LIMITS_CONNECTION_HEARTBEATS_MAX) {
            return "OVERLOADED: this connection has too many Heartbeat streams";
        }
    } else if (is_host_full(all, owner)) {
        return "OVERLOADED: this client host has too many calls in progress";
    } else if (is_full(all, owner)) {
        return texts[CALL_KIND_ORDINARY];
    }
    return is_full(pool, owner) || is_host_full(pool, owner) ? texts[kind] : NULL;
}

static void add_call(struct call_pool *pool, const struct call_owner *owner)
{
    pool->count++;
    nk_shares_add(&pool->shares, owner->user, 1);
    (void)nk_host_table_acquire(&pool->hosts, &owner->peer);
}

static void remove_call(struct call_pool *pool, const struct call_owner *owner)
{
    pool->count--;
    nk_shares_remove(&pool->shares, owner->user, 1);
    nk_host_table_release(&pool->hosts, &owner->peer);
}

const char *call_limits_acquire(struct call_limits *limits, enum call_kind kind,
                                const struct call_owner *owner)
{
    (void)pthread_mutex_lock(&limits->lock);
    const char *rejection = find_rejection(limits, kind, owner);
    if (rejection == NULL) {
        add_call(&limits->pools[kind], owner);
        if (kind == CALL_KIND_HEARTBEAT) {
            set_heartbeat_count(limits, owner, heartbeat_count(limits, owner) + 1);
        } else if (kind != CALL_KIND_ORDINARY) {
            add_call(&limits->pools[CALL_KIND_ORDINARY], owner);
        }
    }
    (void)pthread_mutex_unlock(&limits->lock);
    return rejection;
}

void call_limits_release(struct call_limits *limits, enum call_kind kind,
                         const struct call_owner *owner)
{
    (void)pthread_mutex_lock(&limits->lock);
    remove_call(&limits->pools[kind], owner);
    if (kind == CALL_KIND_HEARTBEAT) {
        set_heartbeat_count(limits, owner, heartbeat_count(limits, owner) - 1);
    } else if (kind != CALL_KIND_ORDINARY) {
        remove_call(&limits->pools[CALL_KIND_ORDINARY], owner);
    }
    (void)pthread_mutex_unlock(&limits->lock);
}
