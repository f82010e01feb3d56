/* Converts members and shards to and from protobuf messages. Every received field is validated
 * before it is copied, because the strings end up in JSON, log messages and connection
 * addresses. */
#include "common/view/cluster.h"

#include "common/config/config.h"

#include "common/service/copy_string.h"

static_assert(sizeof((struct nk_cluster_member *)0)->node_id == NK_NODE_ID_BYTES_MAX + 1,
              "the field must fit the longest node ID");
static_assert(sizeof((struct nk_cluster_member *)0)->bus_address == NK_ADDRESS_BYTES_MAX + 1,
              "the field must fit the longest address");

/* The settings are sent as an array, so that a message can borrow them. */
#define SETTING_COUNT (sizeof(struct nk_cluster_settings) / sizeof(uint64_t))

bool nk_cluster_role_valid(const char *role)
{
    size_t size = strspn(role, "abcdefghijklmnopqrstuvwxyz");
    return size > 0 && size < sizeof((struct nk_cluster_member *)0)->role && role[size] == '\0';
}

/* Returns whether `text` fits in `size_max` bytes and has no control characters. All other bytes
 * are allowed, because they can occur in a socket path. */
static bool text_valid(const char *text, size_t size_max)
{
    size_t size = 0;
    while ((uint8_t)text[size] >= 0x20 && text[size] != 0x7f) {
        size++;
    }
    return text[size] == '\0' && size <= size_max;
}

static bool address_valid(const char *address)
{
    return text_valid(address, NK_ADDRESS_BYTES_MAX);
}

static bool seeds_valid(const Norikv__Internal__V1__Member *message)
{
    return message->n_seed_stores <= NK_CLUSTER_SEEDS_MAX &&
           text_valid(message->seeds_missing,
                      sizeof((struct nk_cluster_member *)0)->seeds_missing - 1);
}

static bool gossip_address_valid(const Norikv__Internal__V1__Member *message)
{
    size_t ip_size = message->gossip_port != 0 ? sizeof((struct nk_endpoint *)0)->ip : 0;
    return message->gossip_port <= UINT16_MAX && message->gossip_ip.len == ip_size;
}

static bool host_valid(const Norikv__Internal__V1__Member *message)
{
    return (message->advertise_host[0] == '\0' || nk_config_host_valid(message->advertise_host)) &&
           (message->seed_host[0] == '\0' || nk_config_host_valid(message->seed_host)) &&
           (message->host_ip.len == 0 ||
            message->host_ip.len == sizeof((struct nk_endpoint *)0)->ip);
}

bool nk_cluster_member_has_joined(const struct nk_cluster_member *member)
{
    static const uint8_t zeros[sizeof member->cluster_id];
    return memcmp(member->cluster_id, zeros, sizeof zeros) != 0;
}

void nk_cluster_member_configure(struct nk_cluster_member *member, const struct nk_config *config)
{
    bool has_host = config->advertise_host[0] != '\0';
    nk_copy_string(member->advertise_host, sizeof member->advertise_host, config->advertise_host);
    member->http_any_host = !has_host && nk_config_address_is_any(config->http_addr);
    if (strcmp(member->role, "gateway") == 0) {
        member->rpc_advertised = has_host || config->advertise_rpc_addr[0] != '\0';
        member->rpc_any_host =
            !member->rpc_advertised && nk_config_address_is_any(config->rpc_addr);
        nk_copy_string(member->advertise_http_addr, sizeof member->advertise_http_addr,
                       config->advertise_http_addr);
        member->tls = config->tls.cert_file[0] != '\0';
    }
}

void nk_cluster_node_bus_address(const struct nk_endpoint *host, uint16_t port,
                                 char out_address[NK_NODE_BUS_ADDRESS_BYTES])
{
    struct nk_endpoint endpoint = *host;
    endpoint.port = port;
    struct nk_text address;
    nk_text_init(&address, out_address, NK_NODE_BUS_ADDRESS_BYTES);
    if (port != 0) {
        nk_text_add(&address, "tcp://");
        nk_endpoint_add(&address, &endpoint);
    }
}

enum nk_err nk_cluster_member_read(const Norikv__Internal__V1__Member *message,
                                   struct nk_cluster_member *out_member)
{
    if (!nk_cluster_node_id_valid(message->node_id) || !nk_cluster_role_valid(message->role) ||
        message->incarnation == 0 || !address_valid(message->bus_address) ||
        !address_valid(message->rpc_address) || !address_valid(message->http_address) ||
        !address_valid(message->advertise_http_addr) ||
        message->state < NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE ||
        message->state > NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_FAILED ||
        message->total_shards > NK_SHARDS_MAX || message->bus_port > UINT16_MAX ||
        !gossip_address_valid(message) || !host_valid(message) || !seeds_valid(message) ||
        message->n_removed_stores > NK_CLUSTER_REMOVED_MAX ||
        message->banned_mask >> message->n_removed_stores != 0 ||
        !nk_cluster_zone_valid(message->zone) ||
        (message->cluster_id.len != 0 &&
         message->cluster_id.len != sizeof out_member->cluster_id)) {
        return NK_INVALID;
    }
    memset(out_member, 0, sizeof *out_member);
    nk_copy_string(out_member->node_id, sizeof out_member->node_id, message->node_id);
    nk_copy_string(out_member->role, sizeof out_member->role, message->role);
    out_member->incarnation = message->incarnation;
    nk_copy_string(out_member->bus_address, sizeof out_member->bus_address, message->bus_address);
    nk_copy_string(out_member->rpc_address, sizeof out_member->rpc_address, message->rpc_address);
    nk_copy_string(out_member->http_address, sizeof out_member->http_address,
                   message->http_address);
    out_member->bus_port = (uint16_t)message->bus_port;
    out_member->rpc_any_host = message->rpc_any_host;
    out_member->leaving = message->leaving;
    out_member->certificate_expires_s = message->certificate_expires_s;
    out_member->client_ca_expires_s = message->client_ca_expires_s;
    if (message->client_ca_digest.len == sizeof out_member->client_ca_digest) {
        out_member->has_client_ca_digest = true;
        out_member->client_ca_count = message->client_ca_count;
        memcpy(out_member->client_ca_digest, message->client_ca_digest.data,
               sizeof out_member->client_ca_digest);
    }
    out_member->state = (enum nk_member_state)message->state;
    out_member->total_shards = message->total_shards;
    out_member->store = message->store;
    out_member->supervised = message->supervised;
    out_member->revision = message->revision;
    out_member->version = message->version;
    out_member->cluster_version = message->cluster_version;
    out_member->promised_to = message->promised_to;
    nk_copy_string(out_member->zone, sizeof out_member->zone, message->zone);
    if (message->n_settings > 0) {
        /* An older release sends fewer settings, and the others remain 0. */
        memcpy(&out_member->settings, message->settings,
               nk_min_size(message->n_settings, SETTING_COUNT) * sizeof(uint64_t));
    }
    out_member->removed_count = message->n_removed_stores;
    out_member->banned_mask = message->banned_mask;
    for (size_t i = 0; i < message->n_removed_stores; i++) {
        out_member->removed_stores[i] = message->removed_stores[i];
    }
    out_member->seed_count = message->n_seed_stores;
    for (size_t i = 0; i < message->n_seed_stores; i++) {
        out_member->seed_stores[i] = message->seed_stores[i];
    }
    nk_copy_string(out_member->seeds_missing, sizeof out_member->seeds_missing,
                   message->seeds_missing);
    nk_copy_string(out_member->advertise_host, sizeof out_member->advertise_host,
                   message->advertise_host);
    nk_copy_string(out_member->seed_host, sizeof out_member->seed_host, message->seed_host);
    nk_copy_string(out_member->advertise_http_addr, sizeof out_member->advertise_http_addr,
                   message->advertise_http_addr);
    if (message->host_ip.len > 0) {
        memcpy(out_member->host_ip.ip, message->host_ip.data, message->host_ip.len);
    }
    out_member->rpc_advertised = message->rpc_advertised;
    out_member->http_any_host = message->http_any_host;
    out_member->tls = message->tls;
    out_member->loopback_only = message->loopback_only;
    out_member->fetching_cluster = message->fetching_cluster;
    out_member->expected_by_other_cluster = message->expected_by_other_cluster;
    out_member->instability = message->instability;
    if (message->gossip_port != 0) {
        memcpy(out_member->gossip_address.ip, message->gossip_ip.data, message->gossip_ip.len);
        out_member->gossip_address.port = (uint16_t)message->gossip_port;
    }
    if (message->cluster_id.len > 0) {
        memcpy(out_member->cluster_id, message->cluster_id.data, sizeof out_member->cluster_id);
    }
    return NK_OK;
}

enum nk_err nk_cluster_shard_read(const Norikv__Internal__V1__ShardState *message,
                                  struct nk_cluster_shard *out_shard)
{
    if (message->shard >= NK_SHARDS_MAX || message->n_replica_nodes > NK_CLUSTER_REPLICAS_MAX ||
        message->lost >> message->n_replica_nodes != 0 ||
        message->copying >> message->n_replica_nodes != 0 ||
        (message->leader_node[0] != '\0' && !nk_cluster_node_id_valid(message->leader_node))) {
        return NK_INVALID;
    }
    for (size_t i = 0; i < message->n_replica_nodes; i++) {
        if (!nk_cluster_node_id_valid(message->replica_nodes[i])) {
            return NK_INVALID;
        }
    }
    memset(out_shard, 0, sizeof *out_shard);
    out_shard->shard = message->shard;
    out_shard->term = message->term;
    nk_copy_string(out_shard->leader_node, sizeof out_shard->leader_node, message->leader_node);
    for (size_t i = 0; i < message->n_replica_nodes; i++) {
        nk_copy_string(out_shard->replica_nodes[i], sizeof out_shard->replica_nodes[i],
                       message->replica_nodes[i]);
    }
    out_shard->replica_count = message->n_replica_nodes;
    out_shard->lost = message->lost;
    out_shard->copying = message->copying;
    out_shard->written = !message->never_written;
    out_shard->write_term = message->write_term;
    out_shard->write_index = message->write_index;
    return NK_OK;
}

/* Casting away const is safe here, because protobuf-c does not modify a message when packing it. */
void nk_cluster_member_write(const struct nk_cluster_member *member,
                             Norikv__Internal__V1__Member *out_message)
{
    norikv__internal__v1__member__init(out_message);
    out_message->node_id = (char *)member->node_id;
    out_message->role = (char *)member->role;
    out_message->incarnation = member->incarnation;
    out_message->bus_address = (char *)member->bus_address;
    out_message->bus_port = member->bus_port;
    out_message->rpc_address = (char *)member->rpc_address;
    out_message->rpc_any_host = member->rpc_any_host;
    out_message->leaving = member->leaving;
    out_message->certificate_expires_s = member->certificate_expires_s;
    out_message->client_ca_expires_s = member->client_ca_expires_s;
    if (member->has_client_ca_digest) {
        out_message->client_ca_count = member->client_ca_count;
        out_message->client_ca_digest = (ProtobufCBinaryData){sizeof member->client_ca_digest,
                                                              (uint8_t *)member->client_ca_digest};
    }
    out_message->http_address = (char *)member->http_address;
    out_message->state = (Norikv__Internal__V1__MemberState)member->state;
    out_message->total_shards = member->total_shards;
    out_message->store = member->store;
    out_message->supervised = member->supervised;
    out_message->revision = member->revision;
    out_message->version = member->version;
    out_message->cluster_version = member->cluster_version;
    out_message->promised_to = member->promised_to;
    out_message->settings = (uint64_t *)&member->settings;
    out_message->n_settings = member->settings.total_shards != 0 ? SETTING_COUNT : 0;
    out_message->removed_stores = (uint64_t *)member->removed_stores;
    out_message->n_removed_stores = member->removed_count;
    out_message->banned_mask = member->banned_mask;
    out_message->seed_stores = (uint64_t *)member->seed_stores;
    out_message->n_seed_stores = member->seed_count;
    out_message->seeds_missing = (char *)member->seeds_missing;
    out_message->advertise_host = (char *)member->advertise_host;
    out_message->seed_host = (char *)member->seed_host;
    out_message->advertise_http_addr = (char *)member->advertise_http_addr;
    out_message->zone = (char *)member->zone;
    if (nk_endpoint_has_ip(&member->host_ip)) {
        out_message->host_ip.data = (uint8_t *)member->host_ip.ip;
        out_message->host_ip.len = sizeof member->host_ip.ip;
    }
    out_message->rpc_advertised = member->rpc_advertised;
    out_message->http_any_host = member->http_any_host;
    out_message->tls = member->tls;
    out_message->loopback_only = member->loopback_only;
    out_message->fetching_cluster = member->fetching_cluster;
    out_message->expected_by_other_cluster = member->expected_by_other_cluster;
    out_message->instability = member->instability;
    if (member->gossip_address.port != 0) {
        out_message->gossip_ip.data = (uint8_t *)member->gossip_address.ip;
        out_message->gossip_ip.len = sizeof member->gossip_address.ip;
        out_message->gossip_port = member->gossip_address.port;
    }
    if (nk_cluster_member_has_joined(member)) {
        out_message->cluster_id.data = (uint8_t *)member->cluster_id;
        out_message->cluster_id.len = sizeof member->cluster_id;
    }
}

void nk_cluster_shard_write(const struct nk_cluster_shard *shard, char **replicas,
                            Norikv__Internal__V1__ShardState *out_message)
{
    norikv__internal__v1__shard_state__init(out_message);
    out_message->shard = shard->shard;
    out_message->term = shard->term;
    out_message->leader_node = (char *)shard->leader_node;
    for (size_t i = 0; i < shard->replica_count; i++) {
        replicas[i] = (char *)shard->replica_nodes[i];
    }
    out_message->replica_nodes = replicas;
    out_message->n_replica_nodes = shard->replica_count;
    out_message->lost = shard->lost;
    out_message->copying = shard->copying;
    out_message->never_written = !shard->written;
    out_message->write_term = shard->write_term;
    out_message->write_index = shard->write_index;
}
