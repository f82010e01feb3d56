#include "services/gateway/request/rate_limit.h"

#include "common/base/alloc.h"

#define NS_PER_US     ((uint64_t)1000)
#define NS_PER_SEC    (NS_PER_US * NK_US_PER_SEC)

/* Full buckets are freed when there are this many buckets, which is twice the limit on users. */
#define BUCKETS_SWEEP ((size_t)2048)

void rate_limit_init(struct rate_limit *limit, uint32_t requests_per_s)
{
    limit->requests_per_s = requests_per_s;
    nk_map_init(&limit->full_ns);
}

static void free_full_buckets(struct rate_limit *limit, uint64_t now_ns)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&limit->full_ns, &position)) != NULL) {
        if (*(const uint64_t *)entry->value <= now_ns) {
            nk_user_id user;
            memcpy(&user, entry->key, sizeof user);
            nk_free(nk_map_remove(&limit->full_ns, nk_map_key_u64(&user)));
        }
    }
}

void rate_limit_deinit(struct rate_limit *limit)
{
    free_full_buckets(limit, UINT64_MAX);
    nk_map_deinit(&limit->full_ns);
}

bool rate_limit_charge(struct rate_limit *limit, nk_user_id user, size_t count, uint64_t now_us)
{
    uint64_t now_ns = now_us * NS_PER_US;
    uint64_t *full_ns = nk_map_get(&limit->full_ns, nk_map_key_u64(&user));
    if (full_ns == NULL) {
        if (limit->full_ns.count >= BUCKETS_SWEEP) {
            free_full_buckets(limit, now_ns);
        }
        full_ns = nk_alloc_zero(1, sizeof *full_ns);
        (void)nk_map_put(&limit->full_ns, nk_map_key_u64(&user), full_ns);
    }
    if (*full_ns >= now_ns + NS_PER_SEC) {
        return false;
    }
    *full_ns = nk_max_u64(*full_ns, now_ns) + count * NS_PER_SEC / limit->requests_per_s;
    return true;
}
