/* Tests the cluster views for clients, operators and Prometheus. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/arena.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/view/cluster.h"
#include "proto/frame.h"
#include "proto/norikv/v1/meta.pb-c.h"

TestSuite(cluster_view, .timeout = 10);

#define SHARDS 16

static const struct nk_cluster_view_client unknown_client = {.node_id = "", .address = ""};

static void put(struct nk_cluster *cluster, const char *node_id, const char *role,
                enum nk_member_state state, const char *rpc_address, const char *http_address)
{
    struct nk_cluster_member member = {.incarnation = 1, .state = state};
    member.total_shards = strcmp(role, "shardhost") == 0 ? SHARDS : 0;
    (void)snprintf(member.node_id, sizeof member.node_id, "%s", node_id);
    (void)snprintf(member.role, sizeof member.role, "%s", role);
    (void)snprintf(member.rpc_address, sizeof member.rpc_address, "%s", rpc_address);
    (void)snprintf(member.http_address, sizeof member.http_address, "%s", http_address);
    cr_assert_eq(nk_cluster_put_member(cluster, &member), NK_OK);
}

static void put_shard(struct nk_cluster *cluster, uint32_t number, const char *leader,
                      const char *replica, const char *other)
{
    struct nk_cluster_shard shard = {.shard = number, .term = 1, .replica_count = 2};
    (void)snprintf(shard.leader_node, sizeof shard.leader_node, "%s", leader);
    (void)snprintf(shard.replica_nodes[0], sizeof shard.replica_nodes[0], "%s", replica);
    (void)snprintf(shard.replica_nodes[1], sizeof shard.replica_nodes[1], "%s", other);
    nk_cluster_put_shard(cluster, &shard);
}

/* n1 is a leader with a gateway, n2 is a follower without one, n3 is suspect, and n4 has failed but
 * is still recorded as a leader. */
static struct nk_cluster *four_nodes(void)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    put(cluster, "n1", "shardhost", NK_MEMBER_ALIVE, "", "h1:81");
    put(cluster, "n1", "gateway", NK_MEMBER_ALIVE, "g1:7447", "h1:80");
    put(cluster, "n2", "shardhost", NK_MEMBER_ALIVE, "", "");
    put(cluster, "n3", "shardhost", NK_MEMBER_SUSPECT, "", "h3:81");
    put(cluster, "n3", "gateway", NK_MEMBER_ALIVE, "g3:7447", "");
    put(cluster, "n4", "shardhost", NK_MEMBER_FAILED, "", "");
    put(cluster, "n5", "admin", NK_MEMBER_ALIVE, "", "h5:83");
    put_shard(cluster, 3, "n1", "n1", "n2");
    put_shard(cluster, 9, "n4", "n4", "n3");
    put_shard(cluster, 11, "", "n2", "n3");

    /* This is the system shard, which client views omit. */
    put_shard(cluster, SHARDS, "n2", "n1", "n2");
    nk_cluster_set_position(cluster, 50, 1, 7);
    return cluster;
}

static const struct {
    const char *id;
    const char *addr;
    const char *role;
} four_rows[] = {
    {"n1", "g1:7447", "leader"},
    /* n2 has no gateway, so it is listed with the address of the first live gateway. */
    {"n2", "g1:7447", "follower"},
    {"n3", "g3:7447", "suspect"},
    {"n4", "g1:7447", "failed"},
};

Test(cluster_view, lists_shardhosts_with_their_client_addresses)
{
    struct nk_cluster *cluster = four_nodes();
    struct nk_health_node nodes[8];
    cr_assert_eq(nk_cluster_nodes(cluster, &unknown_client, nodes, NK_COUNT_OF(nodes)),
                 NK_COUNT_OF(four_rows));
    for (size_t i = 0; i < NK_COUNT_OF(four_rows); i++) {
        cr_expect_str_eq(nodes[i].id, four_rows[i].id, "case %zu", i);
        cr_expect_str_eq(nodes[i].addr, four_rows[i].addr, "case %zu", i);
        cr_expect_str_eq(nodes[i].role, four_rows[i].role, "case %zu", i);
    }
    cr_expect_eq(nk_cluster_nodes(cluster, &unknown_client, nodes, 2), 2);
    cr_expect_eq(nk_cluster_nodes(cluster, &unknown_client, NULL, 0), 0);
    nk_cluster_free(&cluster);
}

Test(cluster_view, substitutes_a_failed_gateway)
{
    static const enum nk_member_state shardhosts[] = {NK_MEMBER_ALIVE, NK_MEMBER_FAILED};
    for (size_t i = 0; i < NK_COUNT_OF(shardhosts); i++) {
        struct nk_cluster *cluster = four_nodes();
        put(cluster, "n1", "shardhost", shardhosts[i], "", "h1:81");
        put(cluster, "n1", "gateway", NK_MEMBER_FAILED, "g1:7447", "h1:80");
        struct nk_health_node node;
        cr_assert_eq(nk_cluster_nodes(cluster, &unknown_client, &node, 1), 1);
        cr_expect_str_eq(node.id, "n1");
        cr_expect_str_eq(node.addr, "g3:7447", "case %zu", i);
        cr_expect_str_eq(node.own_addr, "g1:7447", "case %zu", i);
        nk_cluster_free(&cluster);
    }
}

Test(cluster_view, substitutes_a_leaving_gateway)
{
    struct nk_cluster *cluster = four_nodes();
    static const char *const leaving[] = {"n1", "n3"};

    /* If every gateway is shutting down, a node is listed with the address of its own gateway. */
    static const char *const expected[] = {"g3:7447", "g1:7447"};
    for (size_t i = 0; i < NK_COUNT_OF(leaving); i++) {
        struct nk_cluster_member gateway = *nk_cluster_member(cluster, leaving[i], "gateway");
        gateway.leaving = true;
        cr_assert_eq(nk_cluster_put_member(cluster, &gateway), NK_OK);
        struct nk_health_node node;
        cr_assert_eq(nk_cluster_nodes(cluster, &unknown_client, &node, 1), 1);
        cr_expect_str_eq(node.addr, expected[i]);
        cr_expect(!nk_cluster_has_other_gateway(cluster, "n3"));
        cr_expect_eq(nk_cluster_has_other_gateway(cluster, "n1"), i == 0);
    }
    nk_cluster_free(&cluster);
}

/* The client reaches n1 through a published container port. */
Test(cluster_view, unadvertised_nodes_use_the_dialed_address)
{
    static const struct {
        /* Whether n1 and n3 listen on wildcard addresses. */
        bool any_host;
        bool n1_advertised;
        const char *dialed;
        const char *n1;
        const char *n3;
    } cases[] = {
        {false, false, "127.0.0.1:17447", "127.0.0.1:17447", "g3:7447"},
        {true, false, "127.0.0.1:17447", "127.0.0.1:17447", "127.0.0.1:17447"},
        {false, true, "127.0.0.1:17447", "g1:7447", "g3:7447"},
        {true, false, "", "g1:7447", "g3:7447"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = four_nodes();
        static const char *const names[] = {"n1", "n3"};
        for (size_t n = 0; n < NK_COUNT_OF(names); n++) {
            struct nk_cluster_member gateway = *nk_cluster_member(cluster, names[n], "gateway");
            gateway.rpc_any_host = cases[i].any_host;
            gateway.rpc_advertised = n == 0 && cases[i].n1_advertised;
            cr_assert_eq(nk_cluster_put_member(cluster, &gateway), NK_OK);
        }
        struct nk_health_node nodes[4];
        const struct nk_cluster_view_client reader = {"n1", cases[i].dialed, NK_ROUTE_INDIRECT,
                                                      false};
        cr_assert_eq(nk_cluster_nodes(cluster, &reader, nodes, 4), 4);
        cr_expect_str_eq(nodes[0].addr, cases[i].n1, "case %zu", i);
        cr_expect_str_eq(nodes[1].addr, cases[i].n1, "case %zu: n2 has no gateway", i);
        cr_expect_str_eq(nodes[2].addr, cases[i].n3, "case %zu", i);
        nk_cluster_free(&cluster);
    }
}

static void render_view(const struct nk_cluster *cluster, const char *node_id,
                        const char *host_header, struct nk_buf *out)
{
    struct nk_buf view_template = {0};
    nk_cluster_view_template(cluster, node_id, "gateway", &view_template);
    const struct nk_http_client client = {.host_header = nk_bytes_of_string(host_header)};
    nk_cluster_view_json(nk_buf_bytes(&view_template), &client, out);
    nk_buf_deinit(&view_template);
}

static struct nk_endpoint ip_of(const char *text)
{
    struct nk_endpoint ip;
    cr_assert(nk_config_host_ip(text, &ip));
    return ip;
}

Test(cluster_view, classifies_direct_and_indirect_routes)
{
    static const struct {
        const char *own_address;
        const char *own_ip;
        const char *authority;
        const char *peer;
        enum nk_client_route route;
    } cases[] = {
        {"db1:7447", "10.0.0.1", "10.0.0.1:7447", "10.0.0.9", NK_ROUTE_DIRECT_BY_IP},
        {"db1:7447", "fd00::1", "[fd00:0::1]:7447", "fd00::9", NK_ROUTE_DIRECT_BY_IP},
        {"db1:7447", "10.0.0.1", "DB1:7447", "10.0.0.9", NK_ROUTE_DIRECT_BY_HOST_NAME},
        {"db1:7447", "10.0.0.1", "seed1.example:7447", "10.0.0.9", NK_ROUTE_DIRECT_BY_SEED_NAME},
        {"db1:7447", "10.0.0.1", "db1.example.com:7447", "10.0.0.9", NK_ROUTE_DIRECT_BY_IP},
        {"db1:7447", "10.0.0.1", "localhost:7447", "::1", NK_ROUTE_DIRECT_BY_IP},
        {"10.0.0.1:7447", "::", "10.0.0.1:7447", "10.0.0.9", NK_ROUTE_DIRECT_BY_IP},
        {"db1:7447", "10.0.0.1", "127.0.0.1:7447", "172.17.0.1", NK_ROUTE_INDIRECT},
        {"db1:7447", "10.0.0.1", "10.0.0.1:17447", "10.0.0.9", NK_ROUTE_INDIRECT},
        {"db1:7447", "10.0.0.1", "10.0.0.100:7447", "10.0.0.100", NK_ROUTE_INDIRECT},
        {"db1:7447", "10.0.0.1", "db1-proxy:7447", "10.0.0.100", NK_ROUTE_INDIRECT},
        {"db1:7447", "10.0.0.1", "db1", "10.0.0.9", NK_ROUTE_INDIRECT},
        {"db1:7447", "::", "[::]:7447", "10.0.0.9", NK_ROUTE_INDIRECT},
        {"db1:7447", "10.0.0.1", "", "10.0.0.9", NK_ROUTE_INDIRECT},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster_member self = {.host_ip = ip_of(cases[i].own_ip),
                                         .seed_host = "seed1.example"};
        struct nk_endpoint peer = ip_of(cases[i].peer);
        cr_expect_eq(
            nk_cluster_client_route(&self, cases[i].own_address, cases[i].authority, &peer),
            cases[i].route, "case %zu", i);
    }
}

/* Adds a node that listens on wildcard addresses. */
static void put_wildcard_node(struct nk_cluster *cluster, const char *node_id,
                              const char *rpc_address, const char *ip, bool tls)
{
    char http_address[32];
    (void)snprintf(http_address, sizeof http_address, "%.3s:8080", rpc_address);
    put(cluster, node_id, "shardhost", NK_MEMBER_ALIVE, "", "");
    put(cluster, node_id, "gateway", NK_MEMBER_ALIVE, rpc_address, http_address);
    struct nk_cluster_member gateway = *nk_cluster_member(cluster, node_id, "gateway");
    gateway.rpc_any_host = gateway.http_any_host = true;
    gateway.host_ip = ip_of(ip);
    gateway.tls = tls;
    cr_assert_eq(nk_cluster_put_member(cluster, &gateway), NK_OK);
}

Test(cluster_view, direct_clients_learn_the_address_of_each_wildcard_node)
{
    static const struct {
        const char *host_header;
        const char *addresses[3];
    } cases[] = {
        {"10.0.0.1:8080", {"10.0.0.1:7447", "10.0.0.2:7447", "10.0.0.1:7448"}},
        {"db1:8080", {"db1:7447", "db2:7447", "db1:7448"}},
        {"proxy:8080", {"proxy:7447", "proxy:7447", "proxy:7447"}},
    };
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    put_wildcard_node(cluster, "n1", "db1:7447", "10.0.0.1", false);
    put_wildcard_node(cluster, "n2", "db2:7447", "10.0.0.2", false);
    put_wildcard_node(cluster, "n3", "db1:7448", "::", false);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf out = {0};
        render_view(cluster, "n1", cases[i].host_header, &out);
        nk_buf_append_u8(&out, 0);
        for (size_t node = 0; node < 3; node++) {
            char expected[64];
            (void)snprintf(expected, sizeof expected, "\"n%zu\",\"addr\":\"%s\"", node + 1,
                           cases[i].addresses[node]);
            cr_expect_not_null(strstr((const char *)out.data, expected), "%s",
                               (const char *)out.data);
        }
        nk_buf_deinit(&out);
    }
    nk_cluster_free(&cluster);
}

/* The client is connected to n1, and all nodes use TLS. */
Test(cluster_view, etcd_clients_learn_the_port_that_they_use)
{
    static const struct {
        const char *dialed;
        bool uses_http_port;
        const char *addresses[3];
    } cases[] = {
        {"10.0.0.1:7447", false, {"10.0.0.1:7447", "10.0.0.2:7447", "10.0.0.3:7447"}},
        {"10.0.0.1:8080", true, {"10.0.0.1:8080", "10.0.0.2:8080", "nat:30002"}},
        {"10.0.0.2:7447", false, {"10.0.0.1:7447", "10.0.0.2:7447", "10.0.0.3:7447"}},
        {"db2:8080", true, {"db1:8080", "db2:8080", "nat:30002"}},
        {"proxy:2379", true, {"proxy:2379", "proxy:2379", "nat:30002"}},
        {"", true, {"db1:8080", "db2:8080", "nat:30002"}},
    };
    static const char *const names[] = {"n1", "n2", "n3"};
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    put_wildcard_node(cluster, "n1", "db1:7447", "10.0.0.1", true);
    put_wildcard_node(cluster, "n2", "db2:7447", "10.0.0.2", true);
    put_wildcard_node(cluster, "n3", "db3:7447", "10.0.0.3", true);
    struct nk_cluster_member gateway = *nk_cluster_member(cluster, "n3", "gateway");
    (void)snprintf(gateway.advertise_http_addr, sizeof gateway.advertise_http_addr, "nat:30002");
    cr_assert_eq(nk_cluster_put_member(cluster, &gateway), NK_OK);
    const struct nk_endpoint peer = ip_of("10.0.0.9");
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster_view_client client = {
            .node_id = "n1", .address = cases[i].dialed, .uses_http_port = cases[i].uses_http_port};
        nk_cluster_locate_client(cluster, &peer, &client);
        for (size_t node = 0; node < NK_COUNT_OF(names); node++) {
            char address[NK_ADDRESS_BYTES_MAX + 1];
            nk_cluster_address_for_client(
                cluster, nk_cluster_member(cluster, names[node], "gateway"), &client, address);
            cr_expect_str_eq(address, cases[i].addresses[node], "case %zu: %s", i, address);
        }
    }
    nk_cluster_free(&cluster);
}

Test(cluster_view, reports_the_ip_address_unless_tls_is_enabled)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    put_wildcard_node(cluster, "n1", "db1:7447", "fd00::1", false);
    put_wildcard_node(cluster, "n2", "db2:7447", "10.0.0.2", true);
    struct nk_health_node nodes[2];
    cr_assert_eq(nk_cluster_nodes(cluster, &unknown_client, nodes, 2), 2);
    cr_expect_str_eq(nodes[0].addr, "[fd00:0:0:0:0:0:0:1]:7447");
    cr_expect_str_eq(nodes[1].addr, "db2:7447");
    nk_cluster_free(&cluster);
}

Test(cluster_view, json_view_uses_the_host_header)
{
    static const struct {
        const char *host_header;
        const char *expected;
    } cases[] = {{"db.example:18080", "\"db.example:7447\""},
                 {"db.example", "\"db.example:7447\""},
                 {"[::1]:8080", "\"[::1]:7447\""},
                 {"a\"b", "\"localhost:7447\""},
                 {"", "\"localhost:7447\""}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = four_nodes();
        struct nk_buf out = {0};
        render_view(cluster, "n1", cases[i].host_header, &out);
        nk_buf_append_u8(&out, 0);
        cr_expect_not_null(strstr((const char *)out.data, cases[i].expected), "%s",
                           (const char *)out.data);
        cr_expect_not_null(strstr((const char *)out.data, "\"g3:7447\""));
        nk_buf_deinit(&out);
        nk_cluster_free(&cluster);
    }
}

Test(cluster_view, address_is_empty_without_a_live_gateway)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    put(cluster, "n1", "shardhost", NK_MEMBER_ALIVE, "", "");
    put(cluster, "n2", "gateway", NK_MEMBER_FAILED, "g2:7447", "");
    struct nk_health_node node;
    cr_assert_eq(nk_cluster_nodes(cluster, &unknown_client, &node, 1), 1);
    cr_expect_str_eq(node.addr, "");
    cr_expect_str_eq(node.role, "follower");
    nk_cluster_free(&cluster);
}

Test(cluster_view, packs_nodes_and_shards)
{
    struct nk_cluster *cluster = four_nodes();
    struct nk_buf packed = {0};

    /* The view must be appended after existing content. */
    nk_buf_append_u8(&packed, 0xee);
    nk_cluster_view_pack(cluster, &unknown_client, &packed);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const Norikv__V1__ClusterView *view = (const Norikv__V1__ClusterView *)nk_unpack(
        &norikv__v1__cluster_view__descriptor, nk_bytes_of(packed.data + 1, packed.size - 1),
        &arena);
    cr_assert_not_null(view);
    cr_expect_eq(view->epoch, 7);
    cr_assert_eq(view->n_nodes, NK_COUNT_OF(four_rows));
    for (size_t i = 0; i < view->n_nodes; i++) {
        cr_expect_str_eq(view->nodes[i]->id, four_rows[i].id, "case %zu", i);
        cr_expect_str_eq(view->nodes[i]->addr, four_rows[i].addr, "case %zu", i);
        cr_expect_str_eq(view->nodes[i]->role, four_rows[i].role, "case %zu", i);
    }
    cr_assert_eq(view->n_shards, 3);
    cr_expect_eq(view->shards[0]->id, 3);
    cr_assert_eq(view->shards[0]->n_replicas, 2);
    cr_expect_str_eq(view->shards[0]->replicas[0]->node_id, "n1");
    cr_expect(view->shards[0]->replicas[0]->leader);
    cr_expect_str_eq(view->shards[0]->replicas[1]->node_id, "n2");
    cr_expect(!view->shards[0]->replicas[1]->leader);
    cr_expect(!view->shards[2]->replicas[0]->leader && !view->shards[2]->replicas[1]->leader);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&packed);
    nk_cluster_free(&cluster);
}

static void expect_text(const struct nk_buf *out, const char *text)
{
    cr_expect(nk_bytes_equal(nk_buf_bytes(out), nk_bytes_of_string(text)), "%.*s", (int)out->size,
              (const char *)out->data);
}

Test(cluster_view, renders_nodes_and_shards_as_json)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    struct nk_buf out = {0};
    render_view(cluster, "", "", &out);
    expect_text(&out, "{\"epoch\":0,\"nodes\":[],\"shards\":[]}\n");
    put(cluster, "n1", "shardhost", NK_MEMBER_ALIVE, "", "");
    put_shard(cluster, 3, "n1", "n1", "n2");
    nk_cluster_set_position(cluster, 50, 1, UINT64_MAX);
    nk_buf_clear(&out);
    render_view(cluster, "", "", &out);
    expect_text(&out, "{\"epoch\":18446744073709551615,"
                      "\"nodes\":[{\"id\":\"n1\",\"addr\":\"\",\"role\":\"leader\"}],"
                      "\"shards\":[{\"id\":3,\"replicas\":[{\"node_id\":\"n1\",\"leader\":true},"
                      "{\"node_id\":\"n2\",\"leader\":false}]}]}\n");
    nk_buf_deinit(&out);
    nk_cluster_free(&cluster);
}

Test(cluster_view, supervised_node_is_one_target)
{
    struct nk_cluster *cluster = four_nodes();
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        struct nk_cluster_member member = *nk_cluster_member_at(cluster, i);
        member.supervised = strcmp(member.node_id, "n1") == 0;
        cr_assert_eq(nk_cluster_put_member(cluster, &member), NK_OK);
    }
    struct nk_buf out = {0};
    nk_cluster_targets_json(cluster, "n1", &out);
    nk_cluster_json_set_host(&out, nk_bytes_of_string("db.example:18080"));
    expect_text(&out,
                "[{\"targets\":[\"h1:80\"],\"labels\":{\"node_id\":\"n1\"}},"
                "{\"targets\":[\"h3:81\"],\"labels\":{\"role\":\"shardhost\",\"node_id\":\"n3\"}},"
                "{\"targets\":[\"h5:83\"],\"labels\":{\"role\":\"admin\",\"node_id\":\"n5\"}}]\n");
    nk_buf_deinit(&out);
    nk_cluster_free(&cluster);
}

Test(cluster_view, targets_are_all_processes_with_an_http_address)
{
    struct nk_cluster *cluster = four_nodes();
    struct nk_buf out = {0};
    nk_cluster_targets_json(cluster, "", &out);
    expect_text(&out,
                "[{\"targets\":[\"h1:80\"],\"labels\":{\"role\":\"gateway\",\"node_id\":\"n1\"}},"
                "{\"targets\":[\"h1:81\"],\"labels\":{\"role\":\"shardhost\",\"node_id\":\"n1\"}},"
                "{\"targets\":[\"h3:81\"],\"labels\":{\"role\":\"shardhost\",\"node_id\":\"n3\"}},"
                "{\"targets\":[\"h5:83\"],\"labels\":{\"role\":\"admin\",\"node_id\":\"n5\"}}]\n");
    nk_buf_deinit(&out);
    nk_cluster_free(&cluster);
}
