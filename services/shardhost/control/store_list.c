#include "services/shardhost/control/store_list.h"

#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/copy_space.h"

bool store_list_has_disk_space(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return !peers_state_of(host->peers, store, &state) || state.disk_state == DISK_AVAILABLE;
}

bool store_list_accepts_copy(const struct replica *leader, uint64_t store)
{
    struct peers_state state;
    return !peers_state_of(leader->host->peers, store, &state) ||
           copy_space_needed_bytes(leader) <= (copy_space_lacks_member(leader, 0)
                                                   ? state.repair_space_bytes
                                                   : state.copy_space_bytes);
}

bool store_list_is_active(const struct host *host, uint64_t store)
{
    return membership_store_state(host, store) == NK_STORE_ACTIVE;
}

struct placement_load *store_list_find_load(struct store_list *stores, uint64_t store)
{
    for (size_t i = 0; i < stores->count; i++) {
        if (stores->loads[i].store == store) {
            return &stores->loads[i];
        }
    }
    return NULL;
}

/* Sets the zones of the listed stores, and appends the other stores that are in service. */
static void add_zones(const struct nk_cluster_registry *registry, struct store_list *stores)
{
    for (size_t i = 0; registry != NULL && i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        const struct placement_load *load = store_list_find_load(stores, record->store);
        if (load != NULL) {
            stores->all[load - stores->loads].zone = record->zone;
        } else if (nk_store_in_service(record->state)) {
            stores->all[stores->all_count++] = (struct placement_store){
                .id = record->store, .zone = record->zone, .excluded = true};
        }
    }
}

void store_list_init(struct store_list *stores, const struct host *host)
{
    size_t peer_count = peers_count(host->peers);
    stores->count = 0;
    for (size_t i = 0; i <= peer_count && stores->count < NK_MEMBERS_MAX; i++) {
        uint64_t store = i < peer_count ? peers_store_at(host->peers, i) : host->identity.store;
        struct peers_state state = {.leader_count = (uint32_t)host->totals.leader_count};
        if (i == peer_count) {
            copy_space_describe(host, &state);
        }
        if (store_list_is_active(host, store) &&
            (i == peer_count || peers_state_of(host->peers, store, &state))) {
            stores->loads[stores->count] = (struct placement_load){store, state.leader_count};
            stores->all[stores->count++] = (struct placement_store){
                .id = store,
                .excluded =
                    !store_list_has_disk_space(host, store) || stalled_copies_avoid(host, store),
                .replica_count = state.replica_count,
                .space_bytes = state.repair_space_bytes,
                .capacity_bytes = state.capacity_bytes,
                .used_bytes = state.used_bytes,
            };
        }
    }
    stores->all_count = stores->count;
    add_zones(membership_registry(host), stores);
}

void store_list_count_replica(struct store_list *stores, uint64_t store, uint64_t size_bytes)
{
    const struct placement_load *load = store_list_find_load(stores, store);
    if (load != NULL) {
        struct placement_store *entry = &stores->all[load - stores->loads];
        entry->replica_count++;
        entry->used_bytes += size_bytes;
        entry->space_bytes -= nk_min_u64(size_bytes, entry->space_bytes);
    }
}

void store_list_exclude(struct store_list *stores, uint64_t store)
{
    const struct placement_load *load = store_list_find_load(stores, store);
    if (load != NULL) {
        stores->all[load - stores->loads].excluded = true;
    }
}
