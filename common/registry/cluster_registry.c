#include "common/registry/cluster_registry.h"

#include "common/base/alloc.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "common/service/copy_string.h"

#define FORMAT           ((uint32_t)1)
#define DECODE_BYTES_MAX ((size_t)(32 * NK_MIB))

void nk_cluster_registry_deinit(struct nk_cluster_registry *registry)
{
    nk_free(registry->stores);
    nk_free(registry->recreated_shards);
    nk_free(registry->first_configurations);
    *registry = (struct nk_cluster_registry){0};
}

static void *duplicate_array(const void *array, size_t count, size_t element_size)
{
    return array != NULL ? memcpy(nk_alloc_zero(count, element_size), array, count * element_size)
                         : NULL;
}

void nk_cluster_registry_make_writable(struct nk_cluster_registry *registry)
{
    if (nk_version_needs_migration(registry->cluster_version)) {
        registry->cluster_version = nk_version_oldest();
    }
}

void nk_cluster_registry_copy(const struct nk_cluster_registry *registry,
                              struct nk_cluster_registry *out_copy)
{
    *out_copy = *registry;
    out_copy->stores =
        duplicate_array(registry->stores, registry->store_count, sizeof *registry->stores);
    out_copy->recreated_shards =
        duplicate_array(registry->recreated_shards, registry->recreated_count, sizeof(uint32_t));
    out_copy->first_configurations =
        duplicate_array(registry->first_configurations, registry->settings.total_shards,
                        sizeof *registry->first_configurations);
}

int nk_registry_version_compare(struct nk_registry_version a, struct nk_registry_version b)
{
    if (a.recovery != b.recovery) {
        return a.recovery < b.recovery ? -1 : 1;
    }
    return a.index < b.index ? -1 : a.index > b.index;
}

/* ---- Queries ---- */

const struct nk_store_record *nk_cluster_registry_find(const struct nk_cluster_registry *registry,
                                                       uint64_t store)
{
    for (size_t i = 0; i < registry->store_count; i++) {
        if (registry->stores[i].store == store) {
            return &registry->stores[i];
        }
    }
    return NULL;
}

const struct nk_store_record *
nk_cluster_registry_find_node(const struct nk_cluster_registry *registry, const char *node_id)
{
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (nk_store_in_service(record->state) && strcmp(record->node_id, node_id) == 0) {
            return record;
        }
    }
    return NULL;
}

enum nk_store_state nk_cluster_registry_state(const struct nk_cluster_registry *registry,
                                              uint64_t store)
{
    const struct nk_store_record *record = nk_cluster_registry_find(registry, store);
    return record != NULL ? record->state : NK_STORE_UNKNOWN;
}

bool nk_cluster_registry_is_banned(const struct nk_cluster_registry *registry, uint64_t store)
{
    const struct nk_store_record *record = nk_cluster_registry_find(registry, store);
    return record != NULL && record->banned;
}

size_t nk_cluster_registry_count(const struct nk_cluster_registry *registry,
                                 enum nk_store_state state)
{
    size_t count = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        count += registry->stores[i].state == state;
    }
    return count;
}

struct planner_node *nk_cluster_registry_planner_nodes(const struct nk_cluster_registry *registry)
{
    struct planner_node *nodes = nk_alloc_zero(registry->store_count, sizeof *nodes);
    for (size_t i = 0; i < registry->store_count; i++) {
        enum nk_store_state state = registry->stores[i].state;
        nodes[i].store = registry->stores[i].store;
        nodes[i].zone = registry->stores[i].zone;
        nodes[i].state = state == NK_STORE_ACTIVE            ? PLANNER_NODE_ACTIVE
                         : state == NK_STORE_DECOMMISSIONING ? PLANNER_NODE_DECOMMISSIONING
                                                             : PLANNER_NODE_LOST;
    }
    return nodes;
}

size_t nk_cluster_registry_replication_factor(const struct nk_cluster_registry *registry,
                                              uint32_t shard)
{
    if (shard != registry->settings.total_shards) {
        return (size_t)registry->settings.replication_factor;
    }
    struct planner_node *nodes = nk_cluster_registry_planner_nodes(registry);
    size_t count = planner_system_replicas(nodes, registry->store_count);
    nk_free(nodes);
    return count;
}

size_t nk_cluster_registry_expected_replicas(const struct nk_cluster_registry *registry,
                                             uint32_t shard)
{
    return nk_min_size(nk_cluster_registry_replication_factor(registry, shard),
                       nk_cluster_registry_count(registry, NK_STORE_ACTIVE) +
                           nk_cluster_registry_count(registry, NK_STORE_DECOMMISSIONING));
}

size_t nk_cluster_registry_missing_nodes(const struct nk_cluster_registry *registry)
{
    size_t expected = nk_cluster_registry_expected_replicas(registry, 0);
    return registry->reached_replicas - nk_min_size(registry->reached_replicas, expected);
}

size_t nk_cluster_registry_missing_zones(const struct nk_cluster_registry *registry)
{
    size_t with_zone = 0;
    size_t without_zone = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (nk_store_in_service(record->state)) {
            with_zone += record->zone[0] != '\0';
            without_zone += record->zone[0] == '\0';
        }
    }
    return with_zone > 0 ? without_zone : 0;
}

/* ---- State transitions ---- */

void nk_cluster_registry_set_replication_factor(struct nk_cluster_registry *registry,
                                                uint32_t factor)
{
    registry->settings.replication_factor = factor;
    registry->reached_replicas = (uint32_t)nk_min_size(registry->reached_replicas, factor);
}

/* Removes a store, after recording the redundancy that the cluster had with it. */
static void remove_store(struct nk_cluster_registry *registry, struct nk_store_record *record)
{
    registry->reached_replicas = (uint32_t)nk_max_size(
        registry->reached_replicas, nk_cluster_registry_expected_replicas(registry, 0));
    record->state = NK_STORE_REMOVED;
}

enum nk_err nk_cluster_registry_add(struct nk_cluster_registry *registry, uint64_t store,
                                    const char *node_id, enum nk_store_state state)
{
    if (nk_cluster_registry_find(registry, store) != NULL) {
        return NK_EXISTS;
    }
    if (store == 0 || !nk_cluster_node_id_valid(node_id) ||
        (nk_store_in_service(state) && nk_cluster_registry_find_node(registry, node_id) != NULL)) {
        return NK_INVALID;
    }
    if (registry->store_count == NK_STORES_MAX) {
        return NK_BUSY;
    }
    registry->stores =
        nk_realloc(registry->stores, (registry->store_count + 1) * sizeof *registry->stores);
    struct nk_store_record *record = &registry->stores[registry->store_count++];
    *record = (struct nk_store_record){.store = store, .state = state};
    nk_copy_string(record->node_id, sizeof record->node_id, node_id);
    return NK_OK;
}

void nk_store_placeholder_name(uint64_t store, char out_name[NK_NODE_ID_BYTES_MAX + 1])
{
    struct nk_text name;
    nk_text_init(&name, out_name, NK_NODE_ID_BYTES_MAX + 1);
    nk_text_add(&name, "unknown-");
    nk_text_add_hex(&name, store, 16);
}

static enum nk_err check_rejoin(const struct nk_store_record *record, const char *node_id)
{
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    nk_store_placeholder_name(record->store, placeholder);
    if (record->state == NK_STORE_REMOVED) {
        return NK_CONFLICT;
    }
    if (strcmp(record->node_id, node_id) == 0) {
        return nk_store_in_service(record->state) ? NK_EXISTS : NK_OK;
    }
    return strcmp(record->node_id, placeholder) == 0 && nk_cluster_node_id_valid(node_id)
               ? NK_OK
               : NK_CONFLICT;
}

enum nk_err nk_cluster_registry_join(struct nk_cluster_registry *registry, uint64_t store,
                                     const char *node_id)
{
    const struct nk_store_record *previous = nk_cluster_registry_find_node(registry, node_id);
    enum nk_store_state state = previous != NULL ? previous->state : NK_STORE_ACTIVE;
    const struct nk_store_record *known = nk_cluster_registry_find(registry, store);
    enum nk_err err = known != NULL
                          ? check_rejoin(known, node_id)
                          : nk_cluster_registry_add(registry, store, node_id, NK_STORE_REPLACED);
    if (err != NK_OK) {
        return err;
    }
    for (size_t i = 0; i < registry->store_count; i++) {
        struct nk_store_record *record = &registry->stores[i];
        if (record->store == store) {
            record->state = state;
            nk_copy_string(record->node_id, sizeof record->node_id, node_id);
        } else if (nk_store_in_service(record->state) && strcmp(record->node_id, node_id) == 0) {
            record->state = NK_STORE_REPLACED;
        }
    }
    return NK_OK;
}

bool nk_cluster_registry_set_zone(struct nk_cluster_registry *registry, uint64_t store,
                                  const char *zone)
{
    const struct nk_store_record *record = nk_cluster_registry_find(registry, store);
    if (record == NULL || !nk_store_in_service(record->state) || strcmp(record->zone, zone) == 0) {
        return false;
    }
    nk_copy_string(registry->stores[record - registry->stores].zone, sizeof record->zone, zone);
    return true;
}

size_t nk_cluster_registry_remove_node(struct nk_cluster_registry *registry, const char *node_id)
{
    size_t changed = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        struct nk_store_record *record = &registry->stores[i];
        if (record->state != NK_STORE_REMOVED && strcmp(record->node_id, node_id) == 0) {
            remove_store(registry, record);
            changed++;
        }
    }
    return changed;
}

size_t nk_cluster_registry_retire(struct nk_cluster_registry *registry, enum nk_store_state state)
{
    size_t changed = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        if (registry->stores[i].state == state) {
            remove_store(registry, &registry->stores[i]);
            changed++;
        }
    }
    return changed;
}

enum nk_err nk_cluster_registry_ban(struct nk_cluster_registry *registry, uint64_t store,
                                    const char *node_id)
{
    enum nk_err err = nk_cluster_registry_add(registry, store, node_id, NK_STORE_REMOVED);
    if (err != NK_OK && err != NK_EXISTS) {
        return err;
    }
    struct nk_store_record *record =
        &registry->stores[nk_cluster_registry_find(registry, store) - registry->stores];
    remove_store(registry, record);
    record->banned = true;
    return NK_OK;
}

/* ---- Encoding ----
 *
 * Protobuf merges the repeated fields of concatenated messages, so each record is packed
 * separately and no array of messages has to be built. */

static void encode_store(const struct nk_store_record *record, struct nk_buf *out)
{
    Norikv__Internal__V1__StoreRecord message = NORIKV__INTERNAL__V1__STORE_RECORD__INIT;
    message.store = record->store;
    message.node_id = (char *)record->node_id;
    message.zone = (char *)record->zone;
    message.state = (Norikv__Internal__V1__StoreState)record->state;
    message.banned = record->banned;
    Norikv__Internal__V1__StoreRecord *list[] = {&message};
    Norikv__Internal__V1__ClusterRegistry part = NORIKV__INTERNAL__V1__CLUSTER_REGISTRY__INIT;
    part.stores = list;
    part.n_stores = 1;
    nk_pack(&part.base, out);
}

static void encode_first_configuration(const struct nk_first_configuration *first,
                                       struct nk_buf *out)
{
    uint32_t positions[NK_REPLICAS_MAX];
    for (size_t i = 0; i < first->member_count; i++) {
        positions[i] = first->members[i];
    }
    Norikv__Internal__V1__FirstConfiguration message =
        NORIKV__INTERNAL__V1__FIRST_CONFIGURATION__INIT;
    message.voters = positions;
    message.n_voters = first->voter_count;
    message.learners = positions + first->voter_count;
    message.n_learners = first->member_count - first->voter_count;
    Norikv__Internal__V1__FirstConfiguration *list[] = {&message};
    Norikv__Internal__V1__ClusterRegistry part = NORIKV__INTERNAL__V1__CLUSTER_REGISTRY__INIT;
    part.first_configurations = list;
    part.n_first_configurations = 1;
    nk_pack(&part.base, out);
}

void nk_cluster_registry_encode(const struct nk_cluster_registry *registry,
                                enum nk_registry_extent extent, struct nk_buf *out)
{
    Norikv__Internal__V1__ClusterSettings settings;
    nk_cluster_settings_write(&registry->settings, &settings);
    Norikv__Internal__V1__ClusterRegistry head = NORIKV__INTERNAL__V1__CLUSTER_REGISTRY__INIT;
    head.format = FORMAT;
    head.cluster_id =
        (ProtobufCBinaryData){sizeof registry->cluster_id, (uint8_t *)registry->cluster_id};
    head.recovery = registry->version.recovery;
    head.index = registry->version.index;
    head.cluster_version = registry->cluster_version;
    head.version_held = registry->version_held;
    head.reached_replicas = registry->reached_replicas;
    head.paused_until_ms = registry->paused_until_ms;
    head.recovery_term = registry->recovery_term;
    head.recreated_shards = registry->recreated_shards;
    head.n_recreated_shards = extent == NK_REGISTRY_COMPLETE ? registry->recreated_count : 0;
    head.settings = &settings;
    nk_pack(&head.base, out);
    for (size_t i = 0; i < registry->store_count; i++) {
        encode_store(&registry->stores[i], out);
    }
    for (size_t i = 0; extent == NK_REGISTRY_COMPLETE && i < registry->settings.total_shards; i++) {
        encode_first_configuration(&registry->first_configurations[i], out);
    }
}

static bool decode_store(const Norikv__Internal__V1__StoreRecord *message,
                         struct nk_cluster_registry *registry)
{
    if (message->state < NORIKV__INTERNAL__V1__STORE_STATE__STORE_STATE_ACTIVE ||
        message->state > NORIKV__INTERNAL__V1__STORE_STATE__STORE_STATE_REMOVED ||
        !nk_cluster_zone_valid(message->zone) ||
        nk_cluster_registry_add(registry, message->store, message->node_id,
                                (enum nk_store_state)message->state) != NK_OK) {
        return false;
    }
    struct nk_store_record *record = &registry->stores[registry->store_count - 1];
    nk_copy_string(record->zone, sizeof record->zone, message->zone);
    record->banned = message->banned;
    return !record->banned || record->state == NK_STORE_REMOVED;
}

static bool decode_recreated_shards(const Norikv__Internal__V1__ClusterRegistry *message,
                                    struct nk_cluster_registry *registry)
{
    const uint32_t *shards = message->recreated_shards;
    for (size_t i = 0; i < message->n_recreated_shards; i++) {
        if (shards[i] > registry->settings.total_shards || (i > 0 && shards[i] <= shards[i - 1])) {
            return false;
        }
    }
    registry->recreated_count = message->n_recreated_shards;
    registry->recreated_shards = duplicate_array(shards, registry->recreated_count, sizeof *shards);
    return true;
}

static bool decode_first_configuration(const Norikv__Internal__V1__FirstConfiguration *message,
                                       size_t store_count, struct nk_first_configuration *out_first)
{
    size_t count = message->n_voters + message->n_learners;
    if (message->n_voters == 0 || count > NK_REPLICAS_MAX) {
        return false;
    }
    for (size_t i = 0; i < count; i++) {
        uint32_t position =
            i < message->n_voters ? message->voters[i] : message->learners[i - message->n_voters];
        if (position >= store_count) {
            return false;
        }
        for (size_t earlier = 0; earlier < i; earlier++) {
            if (out_first->members[earlier] == position) {
                return false;
            }
        }
        out_first->members[i] = (uint16_t)position;
    }
    out_first->member_count = (uint8_t)count;
    out_first->voter_count = (uint8_t)message->n_voters;
    return true;
}

static bool decode_message(const Norikv__Internal__V1__ClusterRegistry *message,
                           enum nk_registry_extent extent, struct nk_cluster_registry *registry)
{
    if (message->format != FORMAT || message->cluster_id.len != sizeof registry->cluster_id ||
        !nk_cluster_settings_read(message->settings, &registry->settings) ||
        message->reached_replicas > registry->settings.replication_factor) {
        return false;
    }
    memcpy(registry->cluster_id, message->cluster_id.data, sizeof registry->cluster_id);
    registry->version = (struct nk_registry_version){message->recovery, message->index};
    registry->cluster_version = message->cluster_version;
    registry->version_held = message->version_held;
    registry->reached_replicas = message->reached_replicas;
    registry->paused_until_ms = message->paused_until_ms;
    registry->recovery_term = message->recovery_term;
    for (size_t i = 0; i < message->n_stores; i++) {
        if (!decode_store(message->stores[i], registry)) {
            return false;
        }
    }
    if (extent == NK_REGISTRY_SUMMARY) {
        return true;
    }
    if (message->n_first_configurations != registry->settings.total_shards ||
        !decode_recreated_shards(message, registry)) {
        return false;
    }
    registry->first_configurations =
        nk_alloc_zero(message->n_first_configurations, sizeof *registry->first_configurations);
    for (size_t i = 0; i < message->n_first_configurations; i++) {
        if (!decode_first_configuration(message->first_configurations[i], registry->store_count,
                                        &registry->first_configurations[i])) {
            return false;
        }
    }
    return true;
}

enum nk_err nk_cluster_registry_decode(struct nk_bytes bytes, enum nk_registry_extent extent,
                                       struct nk_cluster_registry *out_registry)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, DECODE_BYTES_MAX);
    const Norikv__Internal__V1__ClusterRegistry *message =
        (const Norikv__Internal__V1__ClusterRegistry *)nk_unpack(
            &norikv__internal__v1__cluster_registry__descriptor, bytes, &arena);
    struct nk_cluster_registry registry = {0};
    enum nk_err err = NK_CORRUPT;
    if (message != NULL && message->format > FORMAT) {
        err = NK_FORMAT_TOO_NEW;
    } else if (message != NULL && decode_message(message, extent, &registry)) {
        err = NK_OK;
    }
    nk_arena_deinit(&arena);
    if (err == NK_OK) {
        *out_registry = registry;
    } else {
        nk_cluster_registry_deinit(&registry);
    }
    return err;
}

bool nk_cluster_node_id_valid(const char *node_id)
{
    static const char allowed[] =
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-";
    size_t size = strspn(node_id, allowed);
    return size > 0 && size <= NK_NODE_ID_BYTES_MAX && node_id[size] == '\0';
}

bool nk_cluster_zone_valid(const char *zone)
{
    /* The two limits are defined independently. */
    /* NOLINTNEXTLINE(misc-redundant-expression) */
    static_assert(NK_ZONE_BYTES_MAX == NK_NODE_ID_BYTES_MAX, "zones have the syntax of node IDs");
    return zone[0] == '\0' || nk_cluster_node_id_valid(zone);
}
