#include "services/shardhost/control/planned_stops.h"

#include "common/base/alloc.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/membership/peer_addresses.h"

#define ANNOUNCEMENTS_MAX ((size_t)16)

struct announcement {
    /* The concatenated, NUL-terminated node IDs. */
    struct nk_buf node_ids;

    /* The monotonic times at which the protection of these nodes began and ends. */
    uint64_t since_us;
    uint64_t until_us;
};

struct planned_stops {
    struct announcement announcements[ANNOUNCEMENTS_MAX];
};

void planned_stops_open(struct host *host)
{
    host->planned_stops = nk_alloc_zero(1, sizeof *host->planned_stops);
}

void planned_stops_close(struct host *host)
{
    for (size_t i = 0; i < ANNOUNCEMENTS_MAX; i++) {
        nk_buf_deinit(&host->planned_stops->announcements[i].node_ids);
    }
    nk_free(host->planned_stops);
    host->planned_stops = NULL;
}

/* Returns the entry for the nodes. If there is none, returns the oldest entry after expiring it. */
static struct announcement *claim_announcement(struct planned_stops *stops,
                                               struct nk_bytes node_ids)
{
    struct announcement *oldest = &stops->announcements[0];
    for (size_t i = 0; i < ANNOUNCEMENTS_MAX; i++) {
        struct announcement *announcement = &stops->announcements[i];
        if (nk_bytes_equal(nk_buf_bytes(&announcement->node_ids), node_ids)) {
            return announcement;
        }
        oldest = announcement->until_us < oldest->until_us ? announcement : oldest;
    }
    oldest->until_us = 0;
    return oldest;
}

static bool is_in_effect(const struct host *host, const struct announcement *announcement)
{
    return host_now_us(host) < announcement->until_us;
}

void planned_stops_announce(struct host *host, char *const *node_ids, size_t count)
{
    struct nk_buf announced = {0};
    for (size_t i = 0; i < count; i++) {
        nk_buf_append(&announced, nk_bytes_of(node_ids[i], strlen(node_ids[i]) + 1));
    }
    struct announcement *announcement =
        claim_announcement(host->planned_stops, nk_buf_bytes(&announced));
    if (!is_in_effect(host, announcement)) {
        announcement->since_us = host_now_us(host);
    }
    nk_buf_deinit(&announcement->node_ids);
    announcement->node_ids = announced;
    announcement->until_us =
        host_now_us(host) + host->config->placement.stop_guard_ms * NK_US_PER_MS;
}

static bool is_announced(const struct host *host, const struct announcement *announcement,
                         uint64_t store)
{
    const struct nk_buf *node_ids = &announcement->node_ids;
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

static bool survives_stop(const struct host *host, const struct announcement *announcement,
                          const struct placement_plan *plan, uint64_t probed_since_us)
{
    size_t voters = 0;
    size_t remaining = 0;
    for (size_t i = 0; i < plan->count; i++) {
        const struct placement_replica *replica = &plan->replicas[i];
        voters += replica->voter;
        remaining += replica->voter && !is_announced(host, announcement, replica->store) &&
                     was_probed_since(host, replica->store, probed_since_us);
    }
    return remaining > voters / 2;
}

/* Returns whether the group needs the announced nodes for a quorum even if all links work. */
static bool depends_on_announced(const struct host *host, const struct announcement *announcement,
                                 const struct placement_plan *plan)
{
    size_t voters = 0;
    size_t others = 0;
    for (size_t i = 0; i < plan->count; i++) {
        const struct placement_replica *replica = &plan->replicas[i];
        voters += replica->voter;
        others +=
            replica->voter && !replica->lost && !is_announced(host, announcement, replica->store);
    }
    return others <= voters / 2;
}

/* The new configuration may rely only on stores that have responded since the announcement, because
 * the operator may have stopped another node immediately before it. */
bool planned_stops_allow(const struct host *host, const struct placement_plan *current,
                         const struct placement_plan *next)
{
    for (size_t i = 0; i < ANNOUNCEMENTS_MAX; i++) {
        const struct announcement *announcement = &host->planned_stops->announcements[i];
        if (!is_in_effect(host, announcement)) {
            continue;
        }
        if (survives_stop(host, announcement, current, 0) &&
            !survives_stop(host, announcement, next, announcement->since_us)) {
            return false;
        }

        /* A link failure must not lift the protection, because the link may recover. */
        if (!depends_on_announced(host, announcement, current) &&
            depends_on_announced(host, announcement, next)) {
            return false;
        }
    }
    return true;
}

/* Returns whether ok-to-stop must fail for the announced nodes because of this group. The check
 * assumes that a learner may replace any voter. */
static bool prevents_stop(const struct host *host, const struct announcement *announcement,
                          const struct placement_plan *plan)
{
    bool prevents = depends_on_announced(host, announcement, plan);
    for (size_t learner = 0; learner < plan->count; learner++) {
        for (size_t k = 0; k < plan->count && plan->count > 2 && !plan->replicas[learner].voter;
             k++) {
            struct placement_plan moved = *plan;
            moved.replicas[k].store = plan->replicas[learner].store;
            prevents |= depends_on_announced(host, announcement, &moved);
        }
    }
    return prevents;
}

bool planned_stops_postpone(const struct host *host, const struct placement_plan *current,
                            const struct placement_plan *next)
{
    for (size_t i = 0; i < ANNOUNCEMENTS_MAX; i++) {
        const struct announcement *announcement = &host->planned_stops->announcements[i];
        if (!is_in_effect(host, announcement) || prevents_stop(host, announcement, current)) {
            continue;
        }
        for (size_t k = 0; k < next->count; k++) {
            if (next->replicas[k].voter &&
                is_announced(host, announcement, next->replicas[k].store)) {
                return true;
            }
        }
    }
    return false;
}

bool planned_stops_exist(const struct host *host)
{
    bool active = false;
    for (size_t i = 0; i < ANNOUNCEMENTS_MAX; i++) {
        active |= is_in_effect(host, &host->planned_stops->announcements[i]);
    }
    return active;
}
