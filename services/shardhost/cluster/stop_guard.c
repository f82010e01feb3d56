#include "services/shardhost/cluster/stop_guard.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/membership/peer_addresses.h"

struct stop_guard {
    /* The concatenated, NUL-terminated node IDs. */
    struct nk_buf node_ids;

    /* The monotonic times at which the protection of these nodes began and ends. */
    uint64_t since_us;
    uint64_t until_us;
};

void stop_guard_open(struct host *host)
{
    host->stop_guard = nk_alloc_zero(1, sizeof *host->stop_guard);
}

void stop_guard_close(struct host *host)
{
    nk_buf_deinit(&host->stop_guard->node_ids);
    nk_free(host->stop_guard);
    host->stop_guard = NULL;
}

void stop_guard_announce(struct host *host, char *const *node_ids, size_t count)
{
    struct stop_guard *guard = host->stop_guard;
    uint64_t now_us = host_now_us(host);
    struct nk_buf announced = {0};
    for (size_t i = 0; i < count; i++) {
        nk_buf_append(&announced, nk_bytes_of(node_ids[i], strlen(node_ids[i]) + 1));
    }
    if (now_us >= guard->until_us ||
        !nk_bytes_equal(nk_buf_bytes(&announced), nk_buf_bytes(&guard->node_ids))) {
        guard->since_us = now_us;
    }
    nk_buf_deinit(&guard->node_ids);
    guard->node_ids = announced;
    guard->until_us = now_us + host->config->placement.stop_guard_ms * NK_US_PER_MS;
}

static bool is_in_effect(const struct host *host)
{
    return host_now_us(host) < host->stop_guard->until_us && !NK_BUG_INJECTED(stop_guard_ignored);
}

static bool is_announced(const struct host *host, uint64_t store)
{
    const struct nk_buf *node_ids = &host->stop_guard->node_ids;
    const char *node_id = peer_addresses_resolve_node(host, store);
    for (size_t offset = 0; offset < node_ids->size;) {
        const char *announced = (const char *)node_ids->data + offset;
        if (strcmp(announced, node_id) == 0) {
            return true;
        }
        offset += strlen(announced) + 1;
    }
    return false;
}

/* Returns whether the link to the store works, and was probed at or after `since_us`. */
static bool was_probed_since(const struct host *host, uint64_t store, uint64_t since_us)
{
    struct peers_link link;
    for (size_t position = 0; peers_next_working_link(host->peers, &position, &link);) {
        if (link.store == store) {
            return link.probed_us >= since_us;
        }
    }
    return store == host->identity.store;
}

static bool survives_stop(const struct host *host, const struct placement_plan *plan,
                          uint64_t probed_since_us)
{
    size_t voters = 0;
    size_t remaining = 0;
    for (size_t i = 0; i < plan->count; i++) {
        const struct placement_replica *replica = &plan->replicas[i];
        voters += replica->voter;
        remaining += replica->voter && !is_announced(host, replica->store) &&
                     was_probed_since(host, replica->store, probed_since_us);
    }
    return remaining > voters / 2;
}

/* The new configuration may rely only on stores that have responded since the announcement, because
 * the operator may have stopped another node immediately before it. */
bool stop_guard_allows(const struct host *host, const struct placement_plan *current,
                       const struct placement_plan *next)
{
    return !is_in_effect(host) || !survives_stop(host, current, 0) ||
           survives_stop(host, next, host->stop_guard->since_us);
}

bool stop_guard_affects(const struct host *host, const struct placement_plan *plan)
{
    for (size_t i = 0; is_in_effect(host) && i < plan->count; i++) {
        if (plan->replicas[i].voter && is_announced(host, plan->replicas[i].store)) {
            return true;
        }
    }
    return false;
}
