/* Builds the cluster views for clients, operators and Prometheus. Each storage node has one row,
 * with the state of its shardhost and the address of its gateway. */
#include <stdio.h>
#include <strings.h>

#include "common/base/alloc.h"
#include "common/config/config.h"
#include "common/view/cluster.h"
#include "proto/frame.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "common/service/copy_string.h"
#include "common/service/json.h"

#define ADDRESS_BYTES (NK_ADDRESS_BYTES_MAX + 1)

/* ---- Addresses ---- */

/* Returns the length of the host in "host:port" or "host", including any brackets. */
static size_t host_length(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon != NULL && strchr(colon, ']') == NULL ? (size_t)(colon - address)
                                                       : strlen(address);
}

static bool has_same_host(const char *a, const char *b)
{
    return host_length(a) == host_length(b) && strncmp(a, b, host_length(a)) == 0;
}

/* Copies `address`, replacing its host with the host of `other`. */
static void substitute_host(const char *address, const char *other, char out_address[ADDRESS_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out_address, ADDRESS_BYTES);
    nk_text_add_bytes(&text, nk_bytes_of(other, host_length(other)));
    nk_text_add(&text, address + host_length(address));
}

/* Copies `address`, replacing its host with `ip` if `ip` is known. */
static void substitute_ip(const char *address, const struct nk_endpoint *ip,
                          char out_address[ADDRESS_BYTES])
{
    struct nk_config_address parsed;
    struct nk_text text;
    nk_text_init(&text, out_address, ADDRESS_BYTES);
    if (nk_endpoint_has_ip(ip) && nk_config_address_parse(address, &parsed) == NK_OK) {
        struct nk_endpoint endpoint = *ip;
        endpoint.port = parsed.port;
        nk_endpoint_add(&text, &endpoint);
    } else {
        nk_text_add(&text, address);
    }
}

static void write_own_address(const struct nk_cluster_member *member, const char *address,
                              bool any_host, char out_address[ADDRESS_BYTES])
{
    static const struct nk_endpoint unknown;
    substitute_ip(address, any_host && !member->tls ? &member->host_ip : &unknown, out_address);
}

void nk_cluster_rpc_address(const struct nk_cluster_member *gateway,
                            char out_address[ADDRESS_BYTES])
{
    write_own_address(gateway, gateway->rpc_address, gateway->rpc_any_host, out_address);
}

/* The port of a gateway that a client needs. */
struct client_port {
    char address[ADDRESS_BYTES];
    bool is_advertised;

    /* Set if the port listens on a wildcard address, and its address is not advertised. */
    bool is_any_host;
};

/* The host in advertise_rpc_addr also takes the place of a wildcard address of the HTTP port. */
static struct client_port port_for_client(const struct nk_cluster_member *gateway,
                                          const struct nk_cluster_view_client *client)
{
    struct client_port port = {.is_advertised = true};
    if (!client->uses_http_port) {
        nk_copy_string(port.address, sizeof port.address, gateway->rpc_address);
        port.is_advertised = gateway->rpc_advertised;
        port.is_any_host = gateway->rpc_any_host;
    } else if (gateway->advertise_http_addr[0] != '\0') {
        nk_copy_string(port.address, sizeof port.address, gateway->advertise_http_addr);
    } else if (gateway->http_any_host && gateway->rpc_advertised) {
        substitute_host(gateway->http_address, gateway->rpc_address, port.address);
    } else {
        nk_copy_string(port.address, sizeof port.address, gateway->http_address);
        port.is_advertised = gateway->advertise_host[0] != '\0';
        port.is_any_host = gateway->http_any_host;
    }
    return port;
}

/* Returns whether `name` equals `host_name`, optionally followed by a domain suffix. */
static bool is_name_of_host(const char *name, const char *host_name)
{
    size_t length = strlen(host_name);
    return strncasecmp(name, host_name, length) == 0 &&
           (name[length] == '\0' || name[length] == '.');
}

enum nk_client_route nk_cluster_client_route(const struct nk_cluster_member *self,
                                             const char *own_address, const char *authority,
                                             const struct nk_endpoint *peer)
{
    const struct nk_endpoint *own_ip = &self->host_ip;
    struct nk_config_address own;
    struct nk_config_address dialed;
    if (nk_config_address_parse(own_address, &own) != NK_OK ||
        nk_config_address_parse(authority, &dialed) != NK_OK || dialed.port != own.port) {
        return NK_ROUTE_INDIRECT;
    }
    struct nk_endpoint dialed_ip = {.port = 0};
    bool is_ip = nk_config_host_ip(dialed.host, &dialed_ip);

    /* A client that connects through a published container port also dials a loopback address, but
     * its source address is on the container network. */
    if (is_ip ? nk_endpoint_is_loopback(&dialed_ip) : strcasecmp(dialed.host, "localhost") == 0) {
        return nk_endpoint_is_loopback(peer) ? NK_ROUTE_DIRECT_BY_IP : NK_ROUTE_INDIRECT;
    }
    if (is_ip) {
        struct nk_endpoint bound_ip = *own_ip;
        (void)nk_config_host_ip(own.host, &bound_ip);
        bool is_own = nk_endpoint_same_host(&dialed_ip, own_ip) ||
                      nk_endpoint_same_host(&dialed_ip, &bound_ip);
        return is_own && nk_endpoint_has_ip(&dialed_ip) ? NK_ROUTE_DIRECT_BY_IP : NK_ROUTE_INDIRECT;
    }

    if (strcasecmp(dialed.host, self->seed_host) == 0) {
        return NK_ROUTE_DIRECT_BY_SEED_NAME;
    }

    /* Assume that the client can resolve unqualified host names only if it dialed one. */
    if (strcasecmp(dialed.host, own.host) == 0) {
        return NK_ROUTE_DIRECT_BY_HOST_NAME;
    }
    return is_name_of_host(dialed.host, own.host) ? NK_ROUTE_DIRECT_BY_IP : NK_ROUTE_INDIRECT;
}

static enum nk_client_route route_to(const struct nk_cluster_member *member,
                                     const struct nk_cluster_view_client *client,
                                     const struct nk_endpoint *peer)
{
    if (member == NULL || strcmp(member->role, "gateway") != 0) {
        return NK_ROUTE_INDIRECT;
    }
    return nk_cluster_client_route(member, port_for_client(member, client).address, client->address,
                                   peer);
}

void nk_cluster_locate_client(const struct nk_cluster *cluster, const struct nk_endpoint *peer,
                              struct nk_cluster_view_client *client)
{
    client->route = route_to(nk_cluster_member(cluster, client->node_id, "gateway"), client, peer);
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && client->route == NK_ROUTE_INDIRECT;
         i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        client->route = route_to(member, client, peer);
        client->node_id = client->route != NK_ROUTE_INDIRECT ? member->node_id : client->node_id;
    }
}

/* Writes the address at which a client with a direct route can reach the port `address` of a
 * gateway that listens on a wildcard address. */
static void write_direct_address(const struct nk_cluster *cluster,
                                 const struct nk_cluster_member *gateway, const char *address,
                                 const struct nk_cluster_view_client *client,
                                 char out_address[ADDRESS_BYTES])
{
    const struct nk_cluster_member *serving =
        nk_cluster_member(cluster, client->node_id, "gateway");

    /* Nodes on the same machine communicate over loopback, so their host_ip is not set. */
    if (!nk_endpoint_has_ip(&gateway->host_ip) && serving != NULL &&
        has_same_host(port_for_client(serving, client).address, address)) {
        substitute_host(address, client->address, out_address);
    } else if (client->route == NK_ROUTE_DIRECT_BY_SEED_NAME && gateway->seed_host[0] != '\0') {
        substitute_host(address, gateway->seed_host, out_address);
    } else if (client->route == NK_ROUTE_DIRECT_BY_HOST_NAME) {
        nk_copy_string(out_address, ADDRESS_BYTES, address);
    } else {
        substitute_ip(address, &gateway->host_ip, out_address);
    }
}

void nk_cluster_address_for_client(const struct nk_cluster *cluster,
                                   const struct nk_cluster_member *gateway,
                                   const struct nk_cluster_view_client *client,
                                   char out_address[ADDRESS_BYTES])
{
    bool is_serving = strcmp(gateway->node_id, client->node_id) == 0;
    const struct client_port port = port_for_client(gateway, client);
    if (client->address[0] == '\0' || port.is_advertised || !(is_serving || port.is_any_host)) {
        write_own_address(gateway, port.address, port.is_any_host, out_address);
    } else if (is_serving || client->route == NK_ROUTE_INDIRECT) {
        nk_copy_string(out_address, ADDRESS_BYTES, client->address);
    } else {
        write_direct_address(cluster, gateway, port.address, client, out_address);
    }
}

/* ---- Nodes ---- */

static bool is_alive(const struct nk_cluster_member *member)
{
    return member != NULL && member->state == NK_MEMBER_ALIVE;
}

/* Returns a usable gateway on a node other than `node_id`, or NULL. */
static const struct nk_cluster_member *find_other_gateway(const struct nk_cluster *cluster,
                                                          const char *node_id)
{
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "gateway") == 0 && strcmp(member->node_id, node_id) != 0 &&
            is_alive(member) && !member->leaving && member->rpc_address[0] != '\0') {
            return member;
        }
    }
    return NULL;
}

bool nk_cluster_has_other_gateway(const struct nk_cluster *cluster, const char *node_id)
{
    return find_other_gateway(cluster, node_id) != NULL;
}

/* Returns the gateway for clients of `node_id`, or NULL if no gateway is available. Another gateway
 * is used while the node's own gateway is down or shutting down, because client libraries dial any
 * node in the view without checking whether it is up. */
static const struct nk_cluster_member *client_gateway(const struct nk_cluster *cluster,
                                                      const char *node_id)
{
    const struct nk_cluster_member *own = nk_cluster_member(cluster, node_id, "gateway");
    bool has_own = own != NULL && own->rpc_address[0] != '\0';
    if (has_own && is_alive(own) && !own->leaving) {
        return own;
    }
    const struct nk_cluster_member *other = find_other_gateway(cluster, node_id);
    return has_own && other == NULL ? own : other;
}

/* Returns the number of known shards, excluding the system shard, which sorts last and holds no
 * client keys. */
static size_t shard_count(const struct nk_cluster *cluster)
{
    size_t count = nk_cluster_shard_count(cluster);
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && count > 0; i++) {
        uint32_t total = nk_cluster_member_at(cluster, i)->total_shards;
        if (total != 0 && nk_cluster_shard_at(cluster, count - 1)->shard == total) {
            return count - 1;
        }
    }
    return count;
}

static bool leads_any_shard(const struct nk_cluster *cluster, const char *node_id)
{
    size_t count = shard_count(cluster);
    for (size_t i = 0; i < count; i++) {
        if (strcmp(nk_cluster_shard_at(cluster, i)->leader_node, node_id) == 0) {
            return true;
        }
    }
    return false;
}

static const char *node_role(const struct nk_cluster *cluster,
                             const struct nk_cluster_member *shardhost)
{
    switch (shardhost->state) {
    case NK_MEMBER_SUSPECT:
        return "suspect";
    case NK_MEMBER_FAILED:
        return "failed";
    case NK_MEMBER_ALIVE:
        break;
    }
    return leads_any_shard(cluster, shardhost->node_id) ? "leader" : "follower";
}

size_t nk_cluster_nodes(const struct nk_cluster *cluster,
                        const struct nk_cluster_view_client *client,
                        struct nk_health_node *out_nodes, size_t capacity)
{
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && count < capacity; i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "shardhost") == 0) {
            struct nk_health_node *node = &out_nodes[count++];
            memset(node, 0, sizeof *node);
            nk_copy_string(node->id, sizeof node->id, member->node_id);
            const struct nk_cluster_member *gateway = client_gateway(cluster, member->node_id);
            if (gateway != NULL) {
                nk_cluster_address_for_client(cluster, gateway, client, node->addr);
            }
            const struct nk_cluster_member *own =
                nk_cluster_member(cluster, member->node_id, "gateway");
            if (own != NULL && (own != gateway || !is_alive(member))) {
                nk_cluster_rpc_address(own, node->own_addr);
            }
            nk_copy_string(node->role, sizeof node->role, node_role(cluster, member));
        }
    }
    return count;
}

void nk_cluster_publish_nodes(const struct nk_cluster *cluster, struct nk_health *health)
{
    static const struct nk_cluster_view_client unknown_client = {.node_id = "", .address = ""};
    nk_health_set_cluster_version(health, nk_cluster_version(cluster));
    struct nk_health_node nodes[NK_HEALTH_NODES_MAX];
    nk_health_set_nodes(health, nodes,
                        nk_cluster_nodes(cluster, &unknown_client, nodes, NK_COUNT_OF(nodes)));
}

/* The storage that a ClusterView message points to. */
struct view_parts {
    struct nk_health_node *nodes;
    size_t node_count;
    Norikv__V1__ClusterNode *node_messages;
    Norikv__V1__ClusterNode **node_list;
    Norikv__V1__ShardInfo *shard_messages;
    Norikv__V1__ShardInfo **shard_list;

    /* This array and the next two have NK_CLUSTER_REPLICAS_MAX elements per shard. */
    Norikv__V1__ShardReplica *replica_messages;
    Norikv__V1__ShardReplica **replica_list;
    char **copying_list;
};

static void view_parts_init(struct view_parts *parts, const struct nk_cluster *cluster,
                            const struct nk_cluster_view_client *client)
{
    size_t node_capacity = nk_cluster_member_count(cluster);
    size_t shards = shard_count(cluster);
    size_t replica_count = shards * NK_CLUSTER_REPLICAS_MAX;
    parts->nodes = nk_alloc(node_capacity * sizeof *parts->nodes);
    parts->node_count = nk_cluster_nodes(cluster, client, parts->nodes, node_capacity);
    parts->node_messages = nk_alloc(node_capacity * sizeof *parts->node_messages);
    parts->node_list = nk_alloc(node_capacity * sizeof *parts->node_list);
    parts->shard_messages = nk_alloc(shards * sizeof *parts->shard_messages);
    parts->shard_list = nk_alloc(shards * sizeof *parts->shard_list);
    parts->replica_messages = nk_alloc(replica_count * sizeof *parts->replica_messages);
    parts->replica_list = nk_alloc(replica_count * sizeof *parts->replica_list);
    parts->copying_list = nk_alloc(replica_count * sizeof *parts->copying_list);
}

static void view_parts_deinit(struct view_parts *parts)
{
    nk_free(parts->nodes);
    nk_free(parts->node_messages);
    nk_free(parts->node_list);
    nk_free(parts->shard_messages);
    nk_free(parts->shard_list);
    nk_free(parts->replica_messages);
    nk_free(parts->replica_list);
    nk_free(parts->copying_list);
}

/* Returns whether a replica has lost its data. Such replicas are omitted from client views. */
static bool is_lost(const struct nk_cluster_shard *shard, size_t replica)
{
    return (shard->lost >> replica & 1) != 0;
}

static void fill_shard(struct view_parts *parts, size_t i, const struct nk_cluster_shard *shard)
{
    Norikv__V1__ShardInfo *info = &parts->shard_messages[i];
    norikv__v1__shard_info__init(info);
    info->id = shard->shard;
    info->replicas = parts->replica_list + i * NK_CLUSTER_REPLICAS_MAX;
    info->copying = parts->copying_list + i * NK_CLUSTER_REPLICAS_MAX;
    for (size_t j = 0; j < shard->replica_count; j++) {
        Norikv__V1__ShardReplica *replica =
            &parts->replica_messages[i * NK_CLUSTER_REPLICAS_MAX + j];
        norikv__v1__shard_replica__init(replica);
        replica->node_id = (char *)shard->replica_nodes[j];
        replica->leader = strcmp(shard->replica_nodes[j], shard->leader_node) == 0;
        if (!is_lost(shard, j)) {
            info->replicas[info->n_replicas++] = replica;
        } else {
            info->lost++;
        }
        if ((shard->copying >> j & 1) != 0) {
            info->copying[info->n_copying++] = replica->node_id;
        }
    }
    parts->shard_list[i] = info;
}

void nk_cluster_view_pack(const struct nk_cluster *cluster,
                          const struct nk_cluster_view_client *client, struct nk_buf *out)
{
    struct view_parts parts;
    view_parts_init(&parts, cluster, client);
    Norikv__V1__ClusterView view;
    norikv__v1__cluster_view__init(&view);
    view.epoch = nk_cluster_epoch(cluster);
    for (size_t i = 0; i < parts.node_count; i++) {
        Norikv__V1__ClusterNode *node = &parts.node_messages[i];
        norikv__v1__cluster_node__init(node);
        node->id = parts.nodes[i].id;
        node->addr = parts.nodes[i].addr;
        node->role = parts.nodes[i].role;
        parts.node_list[i] = node;
    }
    view.nodes = parts.node_list;
    view.n_nodes = parts.node_count;
    view.shards = parts.shard_list;
    view.n_shards = shard_count(cluster);
    for (size_t i = 0; i < view.n_shards; i++) {
        fill_shard(&parts, i, nk_cluster_shard_at(cluster, i));
    }
    nk_pack(&view.base, out);
    view_parts_deinit(&parts);
}

static void write_shard(struct nk_json *json, const struct nk_cluster_shard *shard)
{
    nk_json_open(json, '{');
    nk_json_name(json, "id");
    nk_json_number(json, shard->shard);
    nk_json_name(json, "replicas");
    nk_json_open(json, '[');
    for (size_t i = 0; i < shard->replica_count; i++) {
        if (is_lost(shard, i)) {
            continue;
        }
        nk_json_open(json, '{');
        nk_json_name(json, "node_id");
        nk_json_text(json, shard->replica_nodes[i]);
        nk_json_name(json, "leader");
        nk_json_bool(json, strcmp(shard->replica_nodes[i], shard->leader_node) == 0);
        nk_json_close(json, '}');
    }
    nk_json_close(json, ']');
    nk_json_close(json, '}');
}

/* An address of the form "*:port", or an empty string if the port is unknown. */
struct any_host {
    char address[8];
};

static struct any_host any_host(const char *address)
{
    struct any_host any = {""};
    const char *port = strrchr(address, ':');
    if (port != NULL) {
        (void)snprintf(any.address, sizeof any.address, "*%s", port);
    }
    return any;
}

/* A template consists of this header, one response prefix for each route, and a common suffix. Each
 * prefix ends with the "nodes" array. The character '*' is a placeholder for the host that the
 * client dialed. */
struct template_header {
    struct nk_cluster_member self;

    /* The response prefix for route i lies between offsets[i] and offsets[i + 1]. */
    size_t offsets[NK_ROUTE_COUNT + 1];
};

static void write_page_start(const struct nk_cluster *cluster,
                             const struct nk_cluster_view_client *client, struct nk_json *json)
{
    size_t capacity = nk_cluster_member_count(cluster);
    struct nk_health_node *nodes = nk_alloc(capacity * sizeof *nodes);
    nk_json_open(json, '{');
    nk_json_name(json, "epoch");
    nk_json_number(json, nk_cluster_epoch(cluster));
    nk_health_write_nodes(json, nodes, nk_cluster_nodes(cluster, client, nodes, capacity));
    nk_free(nodes);
}

void nk_cluster_view_template(const struct nk_cluster *cluster, const char *node_id,
                              const char *role, struct nk_buf *out)
{
    const struct nk_cluster_member *self = nk_cluster_member(cluster, node_id, role);
    const struct nk_cluster_member *gateway = nk_cluster_member(cluster, node_id, "gateway");
    struct template_header header = {0};
    if (self != NULL) {
        header.self = *self;
    }

    /* The Host header does not apply to a gateway that runs on another machine. */
    bool gateway_is_remote = self != NULL && gateway != NULL &&
                             !has_same_host(self->http_address, gateway->http_address);
    const struct any_host any =
        any_host(gateway != NULL && !gateway_is_remote ? gateway->rpc_address : "");
    size_t start = out->size;
    (void)nk_buf_extend(out, sizeof header);
    struct nk_json json;
    for (enum nk_client_route route = 0; route < NK_ROUTE_COUNT; route++) {
        header.offsets[route] = out->size - start;
        nk_json_init(&json, out);
        write_page_start(
            cluster, &(struct nk_cluster_view_client){node_id, any.address, route, false}, &json);
    }
    header.offsets[NK_ROUTE_COUNT] = out->size - start;
    memcpy(out->data + start, &header, sizeof header);
    nk_json_name(&json, "shards");
    nk_json_open(&json, '[');
    size_t shards = shard_count(cluster);
    for (size_t i = 0; i < shards; i++) {
        write_shard(&json, nk_cluster_shard_at(cluster, i));
    }
    nk_json_close(&json, ']');
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
}

/* Converts a Host header to host:port. The header may omit the port, and HTTP/1.0 requests may omit
 * the header entirely. */
static void read_host_header(struct nk_bytes host_header, char out_authority[ADDRESS_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out_authority, ADDRESS_BYTES);
    nk_text_add_bytes(&text, host_header);
    struct nk_config_address parsed;
    if (nk_config_address_parse(out_authority, &parsed) != NK_OK) {
        nk_text_add(&text, ":80");
    }
    if (nk_config_address_parse(out_authority, &parsed) != NK_OK) {
        nk_copy_string(out_authority, ADDRESS_BYTES, "localhost:80");
    }
}

/* Appends `json` with each '*' replaced by the host of `authority`. Node IDs and addresses cannot
 * contain that character. */
static void append_with_host(struct nk_bytes json, const char *authority, struct nk_buf *out)
{
    for (size_t i = 0; i < json.size; i++) {
        if (json.data[i] == '*') {
            nk_buf_append(out, nk_bytes_of(authority, host_length(authority)));
        } else {
            nk_buf_append_u8(out, json.data[i]);
        }
    }
}

void nk_cluster_view_json(struct nk_bytes view_template, const struct nk_http_client *client,
                          struct nk_buf *out)
{
    if (view_template.size == 0) {
        return;
    }
    struct template_header header;
    memcpy(&header, view_template.data, sizeof header);
    char authority[ADDRESS_BYTES];
    read_host_header(client->host_header, authority);
    enum nk_client_route route =
        nk_cluster_client_route(&header.self, header.self.http_address, authority, &client->peer);
    append_with_host(nk_bytes_of(view_template.data + header.offsets[route],
                                 header.offsets[route + 1] - header.offsets[route]),
                     authority, out);
    size_t rest = header.offsets[NK_ROUTE_COUNT];
    nk_buf_append(out, nk_bytes_of(view_template.data + rest, view_template.size - rest));
}

void nk_cluster_json_set_host(struct nk_buf *json, struct nk_bytes host_header)
{
    char authority[ADDRESS_BYTES];
    read_host_header(host_header, authority);
    struct nk_buf result = {0};
    append_with_host(nk_buf_bytes(json), authority, &result);
    nk_buf_deinit(json);
    *json = result;
}

static bool is_target(const struct nk_cluster_member *member)
{
    return member->http_address[0] != '\0' &&
           (!member->supervised || strcmp(member->role, "gateway") == 0);
}

void nk_cluster_targets_json(const struct nk_cluster *cluster, const char *node_id,
                             struct nk_buf *out)
{
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        count += is_target(nk_cluster_member_at(cluster, i));
    }
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '[');
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (!is_target(member)) {
            continue;
        }
        nk_json_open(&json, '{');
        nk_json_name(&json, "targets");
        nk_json_open(&json, '[');
        char address[ADDRESS_BYTES];
        write_own_address(member, member->http_address, member->http_any_host, address);
        bool use_host_header = count == 1 && strcmp(member->node_id, node_id) == 0 &&
                               !member->rpc_advertised && member->advertise_host[0] == '\0';
        nk_json_text(&json, use_host_header ? any_host(address).address : address);
        nk_json_close(&json, ']');
        nk_json_name(&json, "labels");
        nk_json_open(&json, '{');
        if (!member->supervised) {
            nk_json_name(&json, "role");
            nk_json_text(&json, member->role);
        }
        nk_json_name(&json, "node_id");
        nk_json_text(&json, member->node_id);
        nk_json_close(&json, '}');
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    nk_buf_append_u8(out, '\n');
}
