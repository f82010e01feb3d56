#include "services/shardhost/control/registry_seed.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/placement/placement.h"
#include "common/service/version.h"
#include "services/shardhost/control/joins.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/membership/cluster_version.h"

/* ---- The records of release 0.5 ---- */

enum nk_err registry_seed_read_legacy(const struct kv_reader *reader, uint32_t total_shards,
                                      struct legacy_records *out_records)
{
    struct kv_value found;
    struct nk_buf value = {0};
    enum nk_err err = kv_reader_get(reader, nk_bytes_of_string("version"), &found, &value);
    out_records->found = err == NK_OK;
    for (uint32_t id = 0; id < total_shards && (err == NK_OK || err == NK_NOT_FOUND); id++) {
        char key[24];
        (void)snprintf(key, sizeof key, "shard/%05u", id);
        nk_buf_clear(&value);
        err = kv_reader_get(reader, nk_bytes_of_string(key), &found, &value);
        if (err == NK_OK) {
            uint8_t *header = nk_buf_extend(&out_records->first_configurations, 8);
            nk_put_u32(header, id);
            nk_put_u32(header + 4, (uint32_t)value.size);
            nk_buf_append(&out_records->first_configurations, nk_buf_bytes(&value));
            out_records->found = true;
        }
    }
    nk_buf_deinit(&value);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* ---- Stores ---- */

/* Adds a record for the store unless one exists. If the store's node is unknown, a placeholder node
 * name is recorded, so that an operator can remove the store. If the node already has a store in
 * service, an active store is recorded as replaced instead. */
static enum nk_err add_store(struct nk_cluster_registry *registry, uint64_t store,
                             const char *node_id, enum nk_store_state state)
{
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    if (node_id[0] == '\0') {
        nk_store_placeholder_name(store, placeholder);
        node_id = placeholder;
    }
    if (state == NK_STORE_ACTIVE && nk_cluster_registry_find_node(registry, node_id) != NULL) {
        state = NK_STORE_REPLACED;
    }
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
        err = add_store(registry, store, peer_addresses_resolve_node(host, store), NK_STORE_ACTIVE);
    }
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t before = 0; before < registry->store_count;) {
        before = registry->store_count;
        for (size_t i = 0; i < nk_cluster_member_count(cluster) && err == NK_OK; i++) {
            const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
            if (is_initial_store(host, registry, member) &&
                nk_cluster_registry_find_node(registry, member->node_id) == NULL) {
                err = add_store(registry, member->store, member->node_id, NK_STORE_ACTIVE);
            }
        }
    }
    return err;
}

/* Merges the records of a store from all join requests. */
static struct nk_store_record merge_known_store(const struct join_request *requests, size_t count,
                                                uint64_t store)
{
    struct nk_store_record merged = {.store = store, .state = NK_STORE_ACTIVE};
    for (size_t i = 0; i < count; i++) {
        for (size_t j = 0; j < requests[i].known_store_count; j++) {
            const struct nk_store_record *known = &requests[i].known_stores[j];
            if (known->store == store && known->node_id[0] != '\0') {
                memcpy(merged.node_id, known->node_id, sizeof merged.node_id);
            }
            if (known->store == store && known->state == NK_STORE_REMOVED) {
                merged.state = NK_STORE_REMOVED;
            }
        }
    }
    return merged;
}

/* Adds the stores of an upgraded cluster. Every store that is known to another store must have sent
 * a join request, which proves that it runs this release. Stores that an operator has removed, and
 * stores whose node now runs a different store, are exempt. Returns NK_WOULD_BLOCK if a required
 * join request is missing. */
static enum nk_err add_upgraded_stores(const struct host *host,
                                       struct nk_cluster_registry *registry, struct nk_text *reason)
{
    size_t count;
    const struct join_request *requests = joins_pending(host, &count);
    struct nk_cluster_settings *settings = &registry->settings;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < count && err == NK_OK; i++) {
        const struct join_request *request = &requests[i];
        enum nk_store_state state = merge_known_store(requests, count, request->store).state;
        err = add_store(registry, request->store, request->node_id, state);
        settings->replication_factor =
            nk_max_u64(settings->replication_factor, request->settings.replication_factor);
        settings->idempotency_ttl_ms =
            nk_max_u64(settings->idempotency_ttl_ms, request->settings.idempotency_ttl_ms);
        settings->idempotency_max_per_shard = nk_max_u64(
            settings->idempotency_max_per_shard, request->settings.idempotency_max_per_shard);
    }
    if (nk_cluster_registry_find(registry, host->identity.store) == NULL) {
        nk_text_add(reason, "this node is shutting down");
        return NK_WOULD_BLOCK;
    }
    for (size_t i = 0; i < count; i++) {
        for (size_t j = 0; j < requests[i].known_store_count && err == NK_OK; j++) {
            uint64_t store = requests[i].known_stores[j].store;
            if (nk_cluster_registry_find(registry, store) != NULL) {
                continue;
            }
            struct nk_store_record known = merge_known_store(requests, count, store);
            if (known.state != NK_STORE_REMOVED && known.node_id[0] != '\0' &&
                nk_cluster_registry_find_node(registry, known.node_id) == NULL) {
                nk_text_printf(reason,
                               "node %s is down or runs an older release; upgrade or remove it",
                               known.node_id);
                return NK_WOULD_BLOCK;
            }
            err = add_store(registry, store, known.node_id, known.state);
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

/* Copies a configuration that release 0.5 recorded. Such a configuration lists the voters first and
 * has consecutive replica IDs. It may include former stores that are no longer known to any group
 * or node. These stores are recorded as replaced, so that they are not treated as cluster
 * members. */
static enum nk_err copy_first_configuration(struct nk_cluster_registry *registry, uint32_t shard,
                                            const struct raft_configuration *recorded)
{
    struct nk_first_configuration *first = &registry->first_configurations[shard];
    *first = (struct nk_first_configuration){.first_replica_id = recorded->members[0].id};
    for (size_t i = 0; i < recorded->count; i++) {
        const struct raft_member *member = &recorded->members[i];
        bool voter = member->after == RAFT_VOTER;
        if (i == NK_REPLICAS_MAX || member->id != first->first_replica_id + i ||
            (voter && first->voter_count != i)) {
            return NK_CORRUPT;
        }
        enum nk_err err = add_store(registry, member->store, "", NK_STORE_REPLACED);
        if (err != NK_OK) {
            return err;
        }
        first->members[first->member_count++] = position_of(registry, member->store);
        first->voter_count += voter;
    }
    return NK_OK;
}

static enum nk_err copy_first_configurations(struct nk_cluster_registry *registry,
                                             const struct legacy_records *legacy)
{
    struct nk_reader reader = nk_reader_of(nk_buf_bytes(&legacy->first_configurations));
    enum nk_err err = NK_OK;
    while (nk_reader_remaining(&reader) > 0 && err == NK_OK) {
        uint32_t shard = nk_read_u32(&reader);
        struct raft_configuration recorded;
        err = raft_configuration_decode(nk_read_bytes(&reader, nk_read_u32(&reader)), &recorded)
                  ? copy_first_configuration(registry, shard, &recorded)
                  : NK_CORRUPT;
    }
    return err;
}

/* Assigns replicas to the shards that have no initial configuration yet. The first member of a
 * group is the first to campaign, so that position is assigned to the stores round-robin. In a
 * cluster of two stores, each shard has only one voter. All voters are then placed on the same
 * store, so that the cluster tolerates the failure of the other store. */
static void place_new_shards(const struct host *host, struct nk_cluster_registry *registry)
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
        if (first->member_count > 0) {
            continue;
        }
        struct placement_plan plan;
        first->first_replica_id = 1;
        if (host->by_shard[shard] != NULL) {
            /* The group already exists although no configuration was recorded, so no other store
             * may create it. */
            plan = placement_initial(shard, 1, local, stores, count);
        } else {
            bool pair = count == 2 && factor > 1;
            plan = placement_initial(shard, factor, pair ? local : shard % count, stores, count);
        }
        for (size_t i = 0; i < plan.count; i++) {
            first->members[first->member_count++] = position_of(registry, plan.replicas[i].store);
            first->voter_count += plan.replicas[i].voter;
        }
    }
    nk_free(stores);
}

/* ---- The registry ---- */

static enum nk_err fill_registry(const struct host *host, const struct legacy_records *legacy,
                                 struct nk_cluster_registry *registry, struct nk_text *reason)
{
    const struct nk_cluster_member *older = cluster_version_find_older(host, nk_version_current());
    if (older != NULL) {
        nk_text_printf(reason, "the %s process of node %s runs an older release", older->role,
                       older->node_id);
        return NK_WOULD_BLOCK;
    }
    enum nk_err err = legacy->found ? add_upgraded_stores(host, registry, reason)
                                    : add_initial_stores(host, registry);
    if (err != NK_OK) {
        return err;
    }
    if (nk_cluster_registry_state(registry, host->identity.store) != NK_STORE_ACTIVE) {
        nk_text_add(reason, "the node that leads the system shard was removed");
        return NK_WOULD_BLOCK;
    }
    record_zones(host, registry);
    registry->first_configurations =
        nk_alloc_zero(host->total_shards, sizeof *registry->first_configurations);
    err = copy_first_configurations(registry, legacy);
    if (err == NK_OK) {
        place_new_shards(host, registry);
    }
    return err;
}

bool registry_seed_build(const struct host *host, const struct legacy_records *legacy,
                         struct nk_cluster_registry *out_registry, struct nk_text *reason)
{
    struct nk_cluster_registry registry = {
        .cluster_version = nk_version_current(),
        .settings = nk_cluster_settings_of(host->config),
    };
    if (legacy->found || cluster_version_upgrade_in_progress(host)) {
        /* Release 0.5 placed keys that contain braces by the hash of the whole key. */
        registry.settings.hash_tags = 0;
    }
    memcpy(registry.cluster_id, host->identity.cluster_id, sizeof registry.cluster_id);
    enum nk_err err = fill_registry(host, legacy, &registry, reason);
    if (err == NK_OK) {
        *out_registry = registry;
        return true;
    }
    if (err != NK_WOULD_BLOCK) {
        nk_text_add(reason, err == NK_BUSY ? "the cluster has too many stores"
                                           : "a record in the system shard is malformed");
    }
    nk_cluster_registry_deinit(&registry);
    return false;
}
