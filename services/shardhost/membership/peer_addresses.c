#include "services/shardhost/membership/peer_addresses.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/limits.h"
#include "common/service/relocation.h"
#include "services/shardhost/membership/membership.h"
#include "common/base/alloc.h"

/* This is enough for hundreds of peers. Any further peers are known only through gossip. */
#define VALUE_BYTES_MAX     ((size_t)(60 * NK_KIB))

/* The number of removed stores is limited, so that the list always has space for the stores in
 * service. */
#define REMOVED_ENTRIES_MAX ((size_t)256)
#define REMOVED             "-"
#define UNKNOWN             "?"

struct peer_addresses {
    struct meta_value stored;

    /* The cluster generation from which the list was last updated. */
    uint64_t generation;
};

/* ---- Encoding ---- */

struct entry {
    uint64_t store;

    /* Both strings point into the encoded list. See peer_addresses.h for the special addresses. */
    const char *node;
    const char *address;
};

static bool is_removed(const struct entry *entry)
{
    return strcmp(entry->address, REMOVED) == 0;
}

static bool lacks_address(const struct entry *entry)
{
    return entry->address[0] == '\0' || is_removed(entry);
}

static const char *read_text(struct nk_reader *reader)
{
    struct nk_bytes text = nk_read_bytes(reader, nk_read_u8(reader));
    reader->failed |= text.size == 0 || text.data[text.size - 1] != '\0';
    return reader->failed ? "" : (const char *)text.data;
}

static struct nk_reader entries_of(const struct host *host)
{
    struct nk_bytes value = meta_value_last(&host->peer_addresses->stored);
    bool intact = value.size >= 4 &&
                  nk_get_u32(value.data) == nk_crc32c(nk_bytes_of(value.data + 4, value.size - 4));
    return nk_reader_of(intact ? nk_bytes_of(value.data + 4, value.size - 4)
                               : nk_bytes_of(NULL, 0));
}

static bool next_entry(struct nk_reader *entries, struct entry *out_entry)
{
    if (nk_reader_remaining(entries) == 0) {
        return false;
    }
    out_entry->store = nk_read_u64(entries);
    out_entry->node = read_text(entries);
    out_entry->address = read_text(entries);
    return !entries->failed;
}

static struct entry find_entry(const struct host *host, uint64_t store)
{
    struct nk_reader entries = entries_of(host);
    struct entry entry;
    while (next_entry(&entries, &entry)) {
        if (entry.store == store) {
            return entry;
        }
    }
    return (struct entry){.node = "", .address = ""};
}

static void add_text(struct nk_buf *value, const char *text)
{
    size_t size = strlen(text) + 1;
    nk_buf_append_u8(value, (uint8_t)size);
    nk_buf_append(value, nk_bytes_of(text, size));
}

static void add_entry(struct nk_buf *value, uint64_t store, const char *node, const char *address)
{
    if (strlen(address) < UINT8_MAX &&
        value->size + 10 + strlen(node) + 1 + strlen(address) + 1 <= VALUE_BYTES_MAX) {
        nk_put_u64(nk_buf_extend(value, 8), store);
        add_text(value, node);
        add_text(value, address);
    }
}

/* ---- Peers ---- */

/* Replaces the saved addresses with a placeholder until gossip supplies new ones. The stores remain
 * in the list. */
static enum nk_err forget_addresses(void *ctx)
{
    struct host *host = ctx;
    struct nk_buf value = {0};
    struct nk_reader entries = entries_of(host);
    struct entry entry;
    nk_put_u32(nk_buf_extend(&value, 4), 0);
    while (next_entry(&entries, &entry)) {
        add_entry(&value, entry.store, entry.node, lacks_address(&entry) ? entry.address : UNKNOWN);
    }
    nk_put_u32(value.data, nk_crc32c(nk_bytes_of(value.data + 4, value.size - 4)));
    const struct nk_meta *meta = &host->env->meta;
    enum nk_err err = meta->ops->put(
        meta->ctx, nk_bytes_of_string(host->peer_addresses->stored.key), nk_buf_bytes(&value));
    nk_buf_deinit(&value);
    (void)meta_value_read(&host->peer_addresses->stored);
    return err;
}

void peer_addresses_load(struct host *host)
{
    meta_value_deinit(&host->peer_addresses->stored);
    meta_value_init(&host->peer_addresses->stored, host->env, "stores", &host->jobs);
    (void)meta_value_read(&host->peer_addresses->stored);
    nk_relocation_check(host->context, "seeds", forget_addresses, host);
}

void peer_addresses_connect(struct host *host)
{
    struct nk_reader entries = entries_of(host);
    struct entry entry;
    while (next_entry(&entries, &entry)) {
        if (entry.store != host->identity.store && !lacks_address(&entry) &&
            strcmp(entry.address, UNKNOWN) != 0) {
            peers_connect(host->peers, entry.store, entry.address);
        }
    }
}

/* Returns whether the member is another shardhost of this cluster. */
static bool is_peer(const struct host *host, const struct nk_cluster_member *member)
{
    return identity_has_cluster(&host->identity) && member->store != 0 &&
           member->store != host->identity.store && member->bus_address[0] != '\0' &&
           memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0;
}

/* Returns the node's current store, or 0 if it is unknown. */
static uint64_t store_of(const struct host *host, const char *node)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node, "shardhost");
    return strcmp(node, host->config->node_id) == 0  ? host->identity.store
           : member != NULL && is_peer(host, member) ? member->store
                                                     : 0;
}

/* ---- Updating the list ---- */

static bool list_contains(const struct nk_buf *value, uint64_t store)
{
    struct nk_reader entries = nk_reader_of(nk_bytes_of(value->data + 4, value->size - 4));
    struct entry entry;
    while (next_entry(&entries, &entry)) {
        if (entry.store == store) {
            return true;
        }
    }
    return false;
}

/* Adds the stores that the registry marks as removed, newest first. */
static void add_committed_removals(const struct nk_cluster_registry *registry, struct nk_buf *value)
{
    size_t count = 0;
    for (size_t i = registry->store_count; i > 0 && count < REMOVED_ENTRIES_MAX; i--) {
        const struct nk_store_record *record = &registry->stores[i - 1];
        if (record->state == NK_STORE_REMOVED) {
            add_entry(value, record->store, record->node_id, REMOVED);
            count++;
        }
    }
}

/* Encodes the updated list. */
static void encode_list(const struct host *host, struct nk_buf *value)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    struct entry entry;
    nk_put_u32(nk_buf_extend(value, 4), 0);
    if (membership_registry(host) != NULL) {
        add_committed_removals(membership_registry(host), value);
    }
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (is_peer(host, member) && !list_contains(value, member->store)) {
            add_entry(value, member->store, member->node_id, member->bus_address);
        }
    }
    struct nk_reader entries = entries_of(host);
    while (next_entry(&entries, &entry)) {
        if (!list_contains(value, entry.store) && !is_removed(&entry)) {
            add_entry(value, entry.store, entry.node,
                      store_of(host, entry.node) == 0 ? entry.address : "");
        }
    }
    nk_put_u32(value->data, nk_crc32c(nk_bytes_of(value->data + 4, value->size - 4)));
}

/* Returns whether the host needs a link to a store that gossip lists. A removed store needs a link
 * for as long as it is running, because it must be notified of its removal and still votes in the
 * groups that it belongs to. */
static bool needs_link(const struct host *host, const struct nk_cluster_member *member)
{
    return is_peer(host, member) &&
           (member->state == NK_MEMBER_ALIVE ||
            membership_store_state(host, member->store) != NK_STORE_REMOVED);
}

static void update_connections(struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (needs_link(host, member)) {
            peers_connect(host->peers, member->store, member->bus_address);
        }
    }
    struct nk_reader entries = entries_of(host);
    struct entry entry;
    while (next_entry(&entries, &entry)) {
        const struct nk_cluster_member *member =
            nk_cluster_member(cluster, entry.node, "shardhost");
        bool linked = member != NULL && member->store == entry.store && needs_link(host, member);
        if (lacks_address(&entry) && !linked && !peers_is_reachable(host->peers, entry.store)) {
            peers_disconnect(host->peers, entry.store);
        }
    }
}

/* Publishes the removed stores through gossip. Stores that gossip still lists take priority,
 * because their processes have yet to be notified and forgotten. */
static void publish_removals(struct host *host)
{
    struct nk_cluster_member self = *nk_gossip_client_self(host->gossip_client);
    const struct nk_cluster_member *published = nk_gossip_client_self(host->gossip_client);
    const struct nk_cluster_registry *registry = membership_registry(host);
    self.removed_count = 0;
    self.banned_mask = 0;
    memset(self.removed_stores, 0, sizeof self.removed_stores);
    for (size_t pass = 0; pass < 2; pass++) {
        struct nk_reader entries = entries_of(host);
        struct entry entry;
        while (self.removed_count < NK_CLUSTER_REMOVED_MAX && next_entry(&entries, &entry)) {
            const char *node =
                nk_cluster_node_of(nk_gossip_client_cluster(host->gossip_client), entry.store);
            if (is_removed(&entry) && (node[0] != '\0') == (pass == 0)) {
                bool banned =
                    registry != NULL && nk_cluster_registry_is_banned(registry, entry.store);
                self.banned_mask |= (uint32_t)banned << self.removed_count;
                self.removed_stores[self.removed_count++] = entry.store;
            }
        }
    }
    if (memcmp(self.removed_stores, published->removed_stores, sizeof self.removed_stores) != 0 ||
        self.banned_mask != published->banned_mask) {
        nk_gossip_client_set_self(host->gossip_client, &self);
    }
}

static void save_list(struct host *host)
{
    struct nk_buf value = {0};
    encode_list(host, &value);
    if (value.size > 4) {
        meta_value_put(&host->peer_addresses->stored, nk_buf_bytes(&value));
    }
    nk_buf_deinit(&value);
}

void peer_addresses_update(struct host *host)
{
    host->peer_addresses->generation = nk_gossip_client_generation(host->gossip_client);
    save_list(host);
    update_connections(host);
    publish_removals(host);
}

/* ---- Stores ---- */

size_t peer_addresses_stores(const struct host *host, uint64_t *out_stores, size_t capacity)
{
    struct nk_reader entries = entries_of(host);
    struct entry entry;
    size_t count = 0;
    while (count < capacity && next_entry(&entries, &entry)) {
        if (entry.store != host->identity.store && !lacks_address(&entry)) {
            out_stores[count++] = entry.store;
        }
    }
    return count;
}

const char *peer_addresses_node(const struct host *host, uint64_t store)
{
    return find_entry(host, store).node;
}

void peer_addresses_open(struct host *host)
{
    host->peer_addresses = nk_alloc_zero(1, sizeof *host->peer_addresses);
}

void peer_addresses_close(struct host *host)
{
    meta_value_deinit(&host->peer_addresses->stored);
    nk_free(host->peer_addresses);
    host->peer_addresses = NULL;
}

bool peer_addresses_are_stale(const struct host *host)
{
    return host->peer_addresses->generation != nk_gossip_client_generation(host->gossip_client);
}

void peer_addresses_invalidate(struct host *host)
{
    host->peer_addresses->generation = UINT64_MAX;
}

const char *peer_addresses_resolve_node(const struct host *host, uint64_t store)
{
    if (store == host->identity.store) {
        return host->config->node_id;
    }
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_store_record *record =
        registry != NULL ? nk_cluster_registry_find(registry, store) : NULL;
    if (record != NULL) {
        return record->node_id;
    }
    const char *node = nk_cluster_node_of(nk_gossip_client_cluster(host->gossip_client), store);
    return node[0] != '\0' ? node : peer_addresses_node(host, store);
}

uint64_t peer_addresses_gossiped_leader(const struct host *host, uint32_t shard)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    const struct nk_cluster_shard *gossiped = nk_cluster_shard(cluster, shard);
    const struct nk_cluster_member *leader =
        gossiped != NULL ? nk_cluster_member(cluster, gossiped->leader_node, "shardhost") : NULL;
    return leader != NULL && leader->store != host->identity.store ? leader->store : 0;
}
