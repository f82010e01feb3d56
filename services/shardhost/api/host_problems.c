#include "services/shardhost/api/host_problems.h"

#include "services/shardhost/api/release_data.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/membership/former_peers.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/repair/set_aside.h"

static void find_corrupt_replicas(const struct host *host, struct nk_problem_list *list)
{
    for (uint32_t id = 0; host->totals.quarantined_count > 0 && id < host->shard_count; id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica != NULL && replica->state == REPLICA_QUARANTINED) {
            Norikv__V1__Problem__Code code = lifecycle_has_other_replicas(host, id)
                                                 ? NK_PROBLEM(REPLICAS_CORRUPT)
                                                 : NK_PROBLEM(SHARD_QUARANTINED);
            nk_problem_add_shard(list, nk_problem_get(list, code, ""), id);
        }
    }
}

/* Groups the unresolved divergences by the nodes whose replicas differ from this host's. */
static void find_diverged_replicas(const struct host *host, struct nk_problem_list *list)
{
    for (uint32_t id = 0; verification_diverged_count(host) > 0 && id < host->shard_count; id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica == NULL || !replica->verification.diverged) {
            continue;
        }
        if (replica->rebuild.stage != REBUILD_NONE) {
            nk_problem_add_shard(list, nk_problem_get(list, NK_PROBLEM(REPLICAS_REBUILDING), ""),
                                 id);
            continue;
        }
        if (verification_seeks_majority(replica)) {
            nk_problem_add_shard(list, nk_problem_get(list, NK_PROBLEM(REPLICAS_COMPARING), ""),
                                 id);
            continue;
        }
        char nodes[NK_PROBLEM_DETAIL_BYTES];
        struct nk_text text;
        nk_text_init(&text, nodes, sizeof nodes);
        verification_list_differing_nodes(replica, &text);
        const char *detail = text.size > 0 ? nodes : "another replica";
        nk_problem_add_shard(list, nk_problem_get(list, NK_PROBLEM(REPLICAS_DIVERGED), detail), id);
    }
}

static void add_obsolete_data(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                              uint64_t bytes, const struct nk_buf *shards)
{
    if (bytes == 0 && shards->size == 0) {
        return;
    }
    Norikv__V1__Problem *problem = nk_problem_add(list, code, "");
    problem->bytes = bytes;
    for (size_t i = 0; i < shards->size / sizeof(uint32_t); i++) {
        nk_problem_add_shard(list, problem, ((const uint32_t *)(const void *)shards->data)[i]);
    }
}

static void find_space_shortages(const struct host *host, struct nk_problem_list *list)
{
    struct obsolete_data data = release_data_list(host);
    Norikv__V1__Problem__Code lost_code = lost_data_awaits_operator(host)
                                              ? NK_PROBLEM(LOST_DATA_RETAINED)
                                              : NK_PROBLEM(LOST_DATA_LEFT);
    add_obsolete_data(list, lost_code, data.lost_bytes, &data.lost_shards);
    add_obsolete_data(list, NK_PROBLEM(SALVAGED_DATA_LEFT), data.salvaged_bytes,
                      &(struct nk_buf){0});
    add_obsolete_data(list, NK_PROBLEM(OUTDATED_TABLES_RETAINED), data.replica_bytes,
                      &data.replica_shards);
    release_data_deinit(&data);
    if (tenant_margin_of(host).is_used && !host->disk.full) {
        (void)nk_problem_add(list, NK_PROBLEM(TENANTS_NEED_SPACE), "");
    }
    uint64_t needed_bytes = lost_data_needed_bytes(host);
    if (needed_bytes > 0) {
        nk_problem_add(list, NK_PROBLEM(LOST_DATA_NEEDED), "")->bytes = needed_bytes;
    }
    for (uint32_t id = 0; !work_queue_is_empty(host, WORK_SNAPSHOT) && id < host->shard_count;
         id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica != NULL && replica->snapshot_space.state == SNAPSHOT_SPACE_INSUFFICIENT) {
            Norikv__V1__Problem *problem =
                nk_problem_get(list, NK_PROBLEM(SNAPSHOTS_NEED_SPACE), "");
            problem->bytes += replica->snapshot_space.needed_bytes;
            nk_problem_add_shard(list, problem, id);
        }
    }
}

void host_problems_find(const struct host *host, struct nk_problem_list *list)
{
    find_corrupt_replicas(host, list);
    find_diverged_replicas(host, list);
    find_space_shortages(host, list);
    if (set_aside_count(host) > 0) {
        nk_problem_add(list, NK_PROBLEM(DATA_SET_ASIDE), "")->count = set_aside_count(host);
    }
    if (former_peers_needs_seeds(host)) {
        (void)nk_problem_add(list, NK_PROBLEM(SEEDS_MISSING), "");
    }
}
