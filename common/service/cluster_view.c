/* The cluster as clients, operators and Prometheus see it.  One row per node that holds data: its
 * shardhost gives the state, its gateway the address. */
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/config/config.h"
#include "common/service/cluster.h"
#include "proto/norikv/v1/meta.pb-c.h"

#include "field.h"

/* The gRPC address of a gateway for this reader. */
static const char *told_address(const struct nk_cluster_member *gateway,
                                const struct nk_cluster_reader *reader)
{
    bool by_reader = gateway->rpc_any_host || strcmp(gateway->node_id, reader->node_id) == 0;
    return by_reader && reader->address[0] != '\0' ? reader->address : gateway->rpc_address;
}

static bool is_alive(const struct nk_cluster_member *member)
{
    return member != NULL && member->state == NK_MEMBER_ALIVE;
}

/* Another gateway than that of `node_id` which clients can use; NULL: there is none. */
static const struct nk_cluster_member *other_gateway(const struct nk_cluster *cluster,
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
    return other_gateway(cluster, node_id) != NULL;
}

/* The gRPC address for clients of `node_id`: of its gateway, but of another one as long as that is
 * gone, or about to go.  Client libraries go to any node of the view for a shard that it does not
 * have, because it was never used, and do not look whether the node is up. */
static const char *client_address(const struct nk_cluster *cluster, const char *node_id,
                                  const struct nk_cluster_reader *reader)
{
    const struct nk_cluster_member *own = nk_cluster_member(cluster, node_id, "gateway");
    bool has_own = own != NULL && own->rpc_address[0] != '\0';
    const struct nk_cluster_member *other = other_gateway(cluster, node_id);
    if (has_own && ((is_alive(own) && !own->leaving) || other == NULL)) {
        return told_address(own, reader);
    }
    return other != NULL ? told_address(other, reader) : "";
}

/* Without the system shard, which comes last: it has no keys of clients. */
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

static bool leads(const struct nk_cluster *cluster, const char *node_id)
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
    return leads(cluster, shardhost->node_id) ? "leader" : "follower";
}

size_t nk_cluster_nodes(const struct nk_cluster *cluster, const struct nk_cluster_reader *reader,
                        struct nk_health_node *out_nodes, size_t capacity)
{
    size_t count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && count < capacity; i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "shardhost") == 0) {
            struct nk_health_node *node = &out_nodes[count++];
            memset(node, 0, sizeof *node);
            field_copy(node->id, sizeof node->id, member->node_id);
            field_copy(node->addr, sizeof node->addr,
                       client_address(cluster, member->node_id, reader));
            field_copy(node->role, sizeof node->role, node_role(cluster, member));
        }
    }
    return count;
}

void nk_cluster_show_nodes(const struct nk_cluster *cluster, struct nk_health *health)
{
    static const struct nk_cluster_reader nobody = {"", ""};
    nk_health_set_cluster_version(health, nk_cluster_version(cluster));
    struct nk_health_node nodes[NK_HEALTH_NODES_MAX];
    nk_health_set_nodes(health, nodes,
                        nk_cluster_nodes(cluster, &nobody, nodes, NK_COUNT_OF(nodes)));
}

/* Everything a packed view points at. */
struct view_parts {
    struct nk_health_node *nodes;
    size_t node_count;
    Norikv__V1__ClusterNode *node_messages;
    Norikv__V1__ClusterNode **node_list;
    Norikv__V1__ShardInfo *shard_messages;
    Norikv__V1__ShardInfo **shard_list;
    Norikv__V1__ShardReplica *replica_messages; /* NK_CLUSTER_REPLICAS_MAX for each shard */
    Norikv__V1__ShardReplica **replica_list;
    char **copying_list; /* likewise */
};

static void view_parts_init(struct view_parts *parts, const struct nk_cluster *cluster,
                            const struct nk_cluster_reader *reader)
{
    size_t node_capacity = nk_cluster_member_count(cluster);
    size_t shards = shard_count(cluster);
    size_t replica_count = shards * NK_CLUSTER_REPLICAS_MAX;
    parts->nodes = nk_alloc(node_capacity * sizeof *parts->nodes);
    parts->node_count = nk_cluster_nodes(cluster, reader, parts->nodes, node_capacity);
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

/* Clients are not told of a replica that has no data. */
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

void nk_cluster_view_pack(const struct nk_cluster *cluster, const struct nk_cluster_reader *reader,
                          struct nk_buf *out)
{
    struct view_parts parts;
    view_parts_init(&parts, cluster, reader);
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
    size_t size = norikv__v1__cluster_view__get_packed_size(&view);
    size_t packed = norikv__v1__cluster_view__pack(&view, nk_buf_extend(out, size));
    NK_ASSERT(packed == size);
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

/* "*:port" of an address; "": it has none. */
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

void nk_cluster_view_json(const struct nk_cluster *cluster, const char *node_id, struct nk_buf *out)
{
    const struct nk_cluster_member *gateway = nk_cluster_member(cluster, node_id, "gateway");
    const struct any_host any = any_host(gateway != NULL ? gateway->rpc_address : "");
    const struct nk_cluster_reader reader = {node_id, any.address};
    size_t capacity = nk_cluster_member_count(cluster);
    struct nk_health_node *nodes = nk_alloc(capacity * sizeof *nodes);
    size_t count = nk_cluster_nodes(cluster, &reader, nodes, capacity);
    struct nk_json json;
    nk_json_init(&json, out);
    nk_json_open(&json, '{');
    nk_json_name(&json, "epoch");
    nk_json_number(&json, nk_cluster_epoch(cluster));
    field_write_nodes(&json, nodes, count);
    nk_json_name(&json, "shards");
    nk_json_open(&json, '[');
    size_t shards = shard_count(cluster);
    for (size_t i = 0; i < shards; i++) {
        write_shard(&json, nk_cluster_shard_at(cluster, i));
    }
    nk_json_close(&json, ']');
    nk_json_close(&json, '}');
    nk_buf_append_u8(out, '\n');
    nk_free(nodes);
}

/* No name in the two pages has a '*' of its own. */
void nk_cluster_json_tell(struct nk_buf *json, struct nk_bytes host_header)
{
    char memory[NK_ADDRESS_BYTES_MAX + 1];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_bytes(&text, host_header);
    struct nk_config_address address;
    if (nk_config_address_parse(memory, &address) != NK_OK) {
        nk_text_add(&text, ":80"); /* the port may be left out */
        if (nk_config_address_parse(memory, &address) != NK_OK) {
            address = (struct nk_config_address){.host = "localhost"}; /* HTTP/1.0 has no Host */
        }
    }
    struct nk_buf told = {0};
    for (size_t i = 0; i < json->size; i++) {
        if (json->data[i] != '*') {
            nk_buf_append_u8(&told, json->data[i]);
        } else {
            nk_buf_append_string(&told, address.ipv6 ? "[" : "");
            nk_buf_append_string(&told, address.host);
            nk_buf_append_string(&told, address.ipv6 ? "]" : "");
        }
    }
    nk_buf_deinit(json);
    *json = told;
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
        nk_json_text(&json, count == 1 && strcmp(member->node_id, node_id) == 0
                                ? any_host(member->http_address).address
                                : member->http_address);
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
