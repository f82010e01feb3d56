#include "services/shardhost/control/registry_seed.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/placement/placement.h"
#include "common/service/version.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/membership/cluster_version.h"

/* ---- Stores ---- */

/* Adds a record for the store unless one exists. If the store's node is unknown, a placeholder node
 * name is recorded, so that an operator can remove the store. If the node already has a store in
 * service, the store is recorded as replaced. */
static enum nk_err add_store(struct nk_cluster_registry *registry, uint64_t store,
                             const char *node_id)
{
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    if (node_id[0] == '\0') {
        nk_store_placeholder_name(store, placeholder);
        node_id = placeholder;
    }
    enum nk_store_state state = nk_cluster_registry_find_node(registry, node_id) == NULL
                                    ? NK_STORE_ACTIVE
                                    : NK_STORE_REPLACED;
    enum nk_err err = nk_cluster_registry_add(registry, store, node_id, state);
    return err == NK_EXISTS ? NK_OK : err;
}

/* Returns whether a store has joined this cluster or committed to joining it during bootstrap. */
static bool is_initial_store(const struct host *host, const struct nk_cluster_registry *registry,
                             const struct nk_cluster_member *member)
{
    static const uint8_t no_cluster[sizeof member->cluster_id];
    if (member->store == 0 || member->state == NK_MEMBER_FAILED) {
        return false;
    }
    return memcmp(member->cluster_id, no_cluster, sizeof no_cluster) == 0
               ? nk_cluster_registry_find(registry, member->promised_to) != NULL
               : memcmp(member->cluster_id, host->identity.cluster_id, sizeof no_cluster) == 0;
}

/* Adds the stores that took part in the bootstrap. The members of the system shard are added even
 * if they are unreachable, because the bootstrap has recorded them durably. The remaining stores
 * are taken from gossip. A store that gossip does not report yet joins later with a join
 * request. */
static enum nk_err add_initial_stores(const struct host *host, struct nk_cluster_registry *registry)
{
    const struct raft_configuration *members =
        raft_current_configuration(host->by_shard[host->total_shards]->raft);
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < members->count && err == NK_OK; i++) {
        uint64_t store = members->members[i].store;
        err = add_store(registry, store, peer_addresses_resolve_node(host, store));
    }
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t before = 0; before < registry->store_count;) {
        before = registry->store_count;
        for (size_t i = 0; i < nk_cluster_member_count(cluster) && err == NK_OK; i++) {
            const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
            if (is_initial_store(host, registry, member) &&
                nk_cluster_registry_find_node(registry, member->node_id) == NULL) {
                err = add_store(registry, member->store, member->node_id);
            }
        }
    }
    return err;
}

/* Records the zones that gossip reports. Any other store announces its zone later. */
static void record_zones(const struct host *host, struct nk_cluster_registry *registry)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        (void)nk_cluster_registry_set_zone(registry, member->store, member->zone);
    }
}

/* ---- First configurations ---- */

static uint16_t position_of(const struct nk_cluster_registry *registry, uint64_t store)
{
    return (uint16_t)(nk_cluster_registry_find(registry, store) - registry->stores);
}

/* Assigns replicas to the shards. The first member of a group is the first to campaign, so that
 * position is assigned to the stores round-robin. In a cluster of two stores, each shard has only
 * one voter. All voters are then placed on the same store, so that the cluster tolerates the
 * failure of the other store. */
static void place_shards(const struct host *host, struct nk_cluster_registry *registry)
{
    struct placement_store *stores = nk_alloc_zero(registry->store_count, sizeof *stores);
    size_t count = 0;
    size_t local = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (record->state == NK_STORE_ACTIVE) {
            local = record->store == host->identity.store ? count : local;
            stores[count++] = (struct placement_store){.id = record->store, .zone = record->zone};
        }
    }
    /* The caller has checked that the local store is active. */
    NK_ASSERT(count > 0);
    uint32_t factor = (uint32_t)registry->settings.replication_factor;
    for (uint32_t shard = 0; shard < host->total_shards; shard++) {
        struct nk_first_configuration *first = &registry->first_configurations[shard];
        bool pair = count == 2 && factor > 1;
        struct placement_plan plan =
            placement_initial(shard, factor, pair ? local : shard % count, stores, count);
        for (size_t i = 0; i < plan.count; i++) {
            first->members[first->member_count++] = position_of(registry, plan.replicas[i].store);
            first->voter_count += plan.replicas[i].voter;
        }
    }
    nk_free(stores);
}

/* ---- The registry ---- */

static enum nk_err fill_registry(const struct host *host, struct nk_cluster_registry *registry,
                                 struct nk_text *reason)
{
    const struct nk_cluster_member *older = cluster_version_find_older(host, nk_version_current());
    if (older != NULL) {
        nk_text_printf(reason, "the %s process of node %s runs an older release", older->role,
                       older->node_id);
        return NK_WOULD_BLOCK;
    }
    enum nk_err err = add_initial_stores(host, registry);
    if (err != NK_OK) {
        nk_text_add(reason, "the cluster has too many stores");
        return err;
    }
    if (nk_cluster_registry_state(registry, host->identity.store) != NK_STORE_ACTIVE) {
        nk_text_add(reason, "the node that leads the system shard has another store");
        return NK_WOULD_BLOCK;
    }
    record_zones(host, registry);
    registry->first_configurations =
        nk_alloc_zero(host->total_shards, sizeof *registry->first_configurations);
    place_shards(host, registry);
    return NK_OK;
}

bool registry_seed_build(const struct host *host, struct nk_cluster_registry *out_registry,
                         struct nk_text *reason)
{
    struct nk_cluster_registry registry = {
        .cluster_version = nk_version_current(),
        .settings = nk_cluster_settings_of(host->config),
    };
    memcpy(registry.cluster_id, host->identity.cluster_id, sizeof registry.cluster_id);
    if (fill_registry(host, &registry, reason) == NK_OK) {
        *out_registry = registry;
        return true;
    }
    nk_cluster_registry_deinit(&registry);
    return false;
}
