#include "services/shardhost/catchup/entry_cache.h"

#include "services/shardhost/replica/replica.h"

/* Returns the total cache size of the groups whose entries_awaited equals `awaited`, if each group
 * were limited to `limit` bytes. */
static size_t cached_bytes_with_limit(const struct host *host, bool awaited, size_t limit)
{
    size_t sum = 0;
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        if (replica_is_participating(replica) && replica->retention.entries_awaited == awaited) {
            sum += nk_min_size(replica->log.retained_bytes, limit);
        }
    }
    return sum;
}

/* Returns the highest per-group limit at which the caches of the groups selected by `awaited` use
 * at most `bytes` in total. */
static size_t find_cache_limit(const struct host *host, bool awaited, size_t bytes)
{
    size_t limit = 0;
    for (size_t step = SIZE_MAX / 4 + 1; step > 0; step /= 2) {
        if (step <= bytes + 1 && cached_bytes_with_limit(host, awaited, limit + step) <= bytes) {
            limit += step;
        }
    }
    return limit;
}

static void trim_replica_cache(struct replica *replica, size_t limit)
{
    if (replica->log.retained_bytes > limit && replica_may_tick(replica)) {
        const struct raft_event event = {.type = RAFT_EVENT_TICK};
        replica_step_with_budget(replica, REPLICA_ENTRY_BYTES_MAX, limit, &event);
    }
}

void entry_cache_trim(struct host *host)
{
    size_t budget_bytes = (size_t)host->config->raft.entry_cache_bytes;
    if (host->totals.retained_bytes <= budget_bytes) {
        return;
    }
    budget_bytes -= budget_bytes / 8;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        replica->retention.entries_awaited =
            replica_is_participating(replica) && raft_has_lagging_follower(replica->raft);
    }
    size_t awaited_limit = find_cache_limit(host, true, budget_bytes);
    size_t awaited_bytes = cached_bytes_with_limit(host, true, awaited_limit);
    size_t other_limit = find_cache_limit(host, false, budget_bytes - awaited_bytes);
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (replica_is_participating(replica)) {
            trim_replica_cache(replica,
                               replica->retention.entries_awaited ? awaited_limit : other_limit);
        }
    }
}
