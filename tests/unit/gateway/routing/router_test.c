/* Tests how the gateway chooses a node for a shard. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/units.h"
#include "services/gateway/routing/router.h"

#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_router, .timeout = 10);

#define NONE GATEWAY_NODE_NONE

/* Creates three nodes. open_router leaves only n3 unreachable, regardless of their gossip
 * states. */
static struct nk_cluster *three_nodes(void)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_SUSPECT, "g1:1");
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    nodes_put(cluster, "n3", 7, NK_MEMBER_ALIVE, "g3:3");
    return cluster;
}

static void set_reachable(struct gateway_router *router, const char *node_id, bool reachable)
{
    gateway_router_set_reachable(router, gateway_router_find(router, node_id), reachable);
}

/* Opens a router on the local node n1. */
static struct gateway_router *open_router(const struct nk_cluster *cluster)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    gateway_router_update(router, cluster);
    set_reachable(router, "n1", true);
    set_reachable(router, "n2", true);
    return router;
}

static void expect_node(const struct gateway_router *router, uint32_t node, const char *node_id,
                        size_t where)
{
    if (node_id == NULL) {
        cr_expect_eq(node, NONE, "case %zu", where);
    } else {
        cr_assert_neq(node, NONE, "case %zu", where);
        cr_expect_str_eq(gateway_router_node(router, node)->node_id, node_id, "case %zu", where);
    }
}

Test(gateway_router, picks_no_node_when_empty)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    cr_expect_eq(gateway_router_pick(router, 3, NONE, 0), NONE);
    cr_expect_eq(gateway_router_pick(router, 3, 0, 0), NONE);
    cr_expect(!gateway_router_has_leader(router, 3));
    cr_expect_eq(gateway_router_find(router, "n1"), NONE);
    gateway_router_close(&router);
}

Test(gateway_router, prefers_hint_then_leader_then_replicas)
{
    static const struct {
        /* In each case, a NULL node name means that there is no such node. */
        const char *leader;
        const char *replicas;
        const char *hint;
        uint32_t attempt;
        const char *picked;
    } cases[] = {
        {"n1", "n1,n2,n3", NULL, 0, "n1"},
        {"n1", "n1,n2,n3", "n2", 0, "n2"},
        /* An unreachable hint or leader is ignored. */
        {"n1", "n1,n2,n3", "n3", 0, "n1"},
        {"n3", "n1,n2,n3", NULL, 0, "n1"},
        {"n3", "n1,n2,n3", NULL, 1, "n2"},
        /* The round-robin selection skips the unreachable node n3. */
        {"n3", "n1,n2,n3", NULL, 2, "n1"},
        {NULL, "n2,n1", NULL, 0, "n2"},
        {NULL, "n2,n1", NULL, 1, "n1"},
        {NULL, "n2,n1", NULL, UINT32_MAX, "n1"},
        /* The only replica is on an unknown node. */
        {NULL, "n9", NULL, 0, NULL},
        {NULL, "n3", NULL, 0, NULL},
        /* The shard is so new that gossip lists no replicas. */
        {"n2", "", NULL, 0, "n2"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = three_nodes();
        nodes_shard(cluster, 2, "", cases[i].replicas);
        struct gateway_router *router = open_router(cluster);
        if (cases[i].leader != NULL) {
            gateway_router_set_leader(router, gateway_router_find(router, cases[i].leader), 2, 5);
        }
        uint32_t hint = cases[i].hint != NULL ? gateway_router_find(router, cases[i].hint) : NONE;
        expect_node(router, gateway_router_pick(router, 2, hint, cases[i].attempt), cases[i].picked,
                    i);
        gateway_router_close(&router);
        nk_cluster_free(&cluster);
    }
}

Test(gateway_router, leader_with_the_higher_term_wins)
{
    struct nk_cluster *cluster = three_nodes();

    /* The router ignores the leader that gossip reports. */
    nodes_shard(cluster, 2, "n3", "n1,n2,n3");
    struct gateway_router *router = open_router(cluster);
    uint32_t n1 = gateway_router_find(router, "n1");
    uint32_t n2 = gateway_router_find(router, "n2");
    static const struct {
        int node;

        /* A term of 0 means that the node has stepped down. */
        uint64_t term;

        /* The expected leader, or 0 for no leader. */
        int leader;
    } steps[] = {
        /* A step-down from a node that is not the leader is ignored. */
        {1, 5, 1},
        {2, 0, 1},
        /* A leadership claim from a deposed leader is ignored. */
        {2, 6, 2},
        {1, 5, 2},
        /* A leader may announce its leadership again on a new connection. */
        {1, 0, 2},
        {2, 7, 2},
        {2, 0, 0},
        {2, 7, 2},
        {2, 0, 0},
        {1, 8, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(steps); i++) {
        gateway_router_set_leader(router, steps[i].node == 1 ? n1 : n2, 2, steps[i].term);
        uint32_t leader = steps[i].leader == 1 ? n1 : steps[i].leader == 2 ? n2 : NONE;
        cr_expect_eq(gateway_router_route(router, 2)->leader, leader, "step %zu", i);
        cr_expect_eq(gateway_router_has_leader(router, 2), leader != NONE, "step %zu", i);
    }
    gateway_router_update(router, cluster);
    cr_expect_eq(gateway_router_route(router, 2)->leader, n1);
    set_reachable(router, "n1", false);
    cr_expect(!gateway_router_has_leader(router, 2));
    set_reachable(router, "n1", true);
    cr_expect(gateway_router_has_leader(router, 2));
    gateway_router_clear_leaders(router, n1);
    cr_expect_eq(gateway_router_route(router, 2)->leader, NONE);
    gateway_router_close(&router);
    nk_cluster_free(&cluster);
}

Test(gateway_router, nearest_prefers_local_then_lowest_latency)
{
    static const struct {
        const char *replicas;
        const char *nearest;
    } cases[] = {{"n3,n2,n1", "n1"}, {"n3,n4,n2", "n4"}, {"n3,n2", "n2"}, {"n3", NULL}, {"", NULL}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = three_nodes();
        nodes_put(cluster, "n4", 7, NK_MEMBER_ALIVE, NULL);
        nodes_shard(cluster, 2, "", cases[i].replicas);
        struct gateway_router *router = open_router(cluster);
        set_reachable(router, "n4", true);
        gateway_router_record_round_trip(router, gateway_router_find(router, "n1"), 9000);
        for (size_t k = 0; k < 9; k++) {
            gateway_router_record_round_trip(router, gateway_router_find(router, "n2"), 1000);
            gateway_router_record_round_trip(router, gateway_router_find(router, "n4"), 500);
        }
        gateway_router_record_round_trip(router, gateway_router_find(router, "n4"), 2000);
        expect_node(router, gateway_router_nearest(router, 2), cases[i].nearest, i);
        gateway_router_close(&router);
        nk_cluster_free(&cluster);
    }
}

Test(gateway_router, quorum_requires_a_majority_of_the_replicas)
{
    static const struct {
        const char *replicas;
        bool has_quorum;
    } cases[] = {{"n1,n2,n3", true}, {"n1,n3", false},          {"n1,n3,n9", false},
                 {"n1", true},       {"n1,n2,n3,n8,n9", false}, {"", true}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = three_nodes();
        nodes_shard(cluster, 2, "", cases[i].replicas);
        struct gateway_router *router = open_router(cluster);
        cr_expect_eq(gateway_router_has_quorum(router, 2), cases[i].has_quorum, "case %zu", i);
        gateway_router_close(&router);
        nk_cluster_free(&cluster);
    }
}

Test(gateway_router, unused_shard_routing_is_independent_of_join_order)
{
    struct gateway_router *first;
    struct gateway_router *second;
    gateway_router_open("n1", 256, &first);
    gateway_router_open("n2", 256, &second);
    struct nk_cluster *growing;
    nk_cluster_new(&growing);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    static const char *const nodes[] = {"n5", "n1", "n4", "n2", "n3"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        nodes_put(growing, nodes[i], 7, NK_MEMBER_ALIVE, NULL);

        /* Adding the nodes one at a time gives them different indexes in this router. */
        gateway_router_update(first, growing);
        nodes_put(cluster, nodes[i], 7, NK_MEMBER_ALIVE, NULL);
    }
    gateway_router_update(second, cluster);
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        set_reachable(first, nodes[i], true);
        set_reachable(second, nodes[i], true);
    }
    size_t used[NK_COUNT_OF(nodes)] = {0};
    for (uint32_t shard = 0; shard < 256; shard++) {
        uint32_t first_choice = gateway_router_pick(first, shard, NONE, 0);
        uint32_t other = gateway_router_pick(second, shard, NONE, 0);
        cr_assert_neq(first_choice, NONE);
        cr_expect_str_eq(gateway_router_node(first, first_choice)->node_id,
                         gateway_router_node(second, other)->node_id, "shard %u", shard);
        used[gateway_router_node(first, first_choice)->node_id[1] - '1']++;

        /* The next attempt goes to another node. */
        cr_expect_neq(gateway_router_pick(first, shard, NONE, 1), first_choice);
        gateway_router_set_reachable(first, first_choice, false);

        /* Another node takes over if the first choice is unreachable. */
        cr_expect_neq(gateway_router_pick(first, shard, NONE, 0), NONE);
        gateway_router_set_reachable(first, first_choice, true);
    }
    for (size_t i = 0; i < NK_COUNT_OF(used); i++) {
        /* The shards must be spread over all nodes. */
        cr_expect_gt(used[i], 20, "node %zu", i);
    }
    gateway_router_close(&first);
    gateway_router_close(&second);
    nk_cluster_free(&growing);
    nk_cluster_free(&cluster);
}

Test(gateway_router, node_index_outlives_removal_by_one_update)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    struct nk_cluster *cluster = three_nodes();
    gateway_router_update(router, cluster);
    uint32_t number = gateway_router_find(router, "n2");
    nk_cluster_remove_member(cluster, "n1", "shardhost");
    gateway_router_update(router, cluster);
    cr_expect_eq(gateway_router_find(router, "n2"), number);
    nk_cluster_remove_member(cluster, "n2", "shardhost");
    nodes_put(cluster, "n0", 7, NK_MEMBER_ALIVE, NULL);
    gateway_router_update(router, cluster);
    cr_expect_eq(gateway_router_find(router, "n2"), number);
    cr_expect(!gateway_router_node(router, number)->listed);
    cr_expect_eq(gateway_router_node(router, number)->state, NK_MEMBER_FAILED);
    nodes_put(cluster, "n8", 7, NK_MEMBER_ALIVE, NULL);
    gateway_router_update(router, cluster);

    /* The freed index is reused. */
    cr_expect_eq(gateway_router_find(router, "n8"), number);
    gateway_router_close(&router);
    nk_cluster_free(&cluster);
}

Test(gateway_router, keeps_a_reachable_node_that_gossip_dropped)
{
    struct nk_cluster *cluster = three_nodes();
    struct gateway_router *router = open_router(cluster);
    uint32_t number = gateway_router_find(router, "n2");
    gateway_router_set_leader(router, number, 2, 5);
    struct nk_cluster *empty;
    nk_cluster_new(&empty);
    for (size_t i = 0; i < 3; i++) {
        gateway_router_update(router, empty);
    }
    cr_expect_eq(gateway_router_pick(router, 2, NONE, 0), number);
    set_reachable(router, "n2", false);
    for (size_t i = 0; i < 2; i++) {
        gateway_router_update(router, empty);
    }
    cr_expect_eq(gateway_router_find(router, "n2"), NONE);
    cr_expect_eq(gateway_router_route(router, 2)->leader, NONE);
    gateway_router_close(&router);
    nk_cluster_free(&empty);
    nk_cluster_free(&cluster);
}

Test(gateway_router, reuses_node_indexes)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    for (size_t i = 0; i < 3 * NK_MEMBERS_MAX; i++) {
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        char node_id[16];
        (void)snprintf(node_id, sizeof node_id, "n%zu", i);
        nodes_put(cluster, node_id, 7, NK_MEMBER_ALIVE, NULL);
        gateway_router_update(router, cluster);
        cr_assert_neq(gateway_router_find(router, node_id), NONE, "node %zu", i);
        nk_cluster_free(&cluster);
    }
    cr_expect_leq(gateway_router_node_count(router), 3);
    gateway_router_close(&router);
}

Test(gateway_router, hint_is_the_gateway_address_of_the_node)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    struct nk_cluster *cluster = three_nodes();
    gateway_router_update(router, cluster);
    cr_expect_str_eq(gateway_router_node(router, gateway_router_find(router, "n1"))->rpc_address,
                     "g1:1");
    cr_expect_str_eq(gateway_router_node(router, gateway_router_find(router, "n2"))->rpc_address,
                     "");
    nk_cluster_remove_member(cluster, "n1", "gateway");
    gateway_router_update(router, cluster);
    cr_expect_str_eq(gateway_router_node(router, gateway_router_find(router, "n1"))->rpc_address,
                     "");
    gateway_router_close(&router);
    nk_cluster_free(&cluster);
}

Test(gateway_router, ignores_out_of_range_shards)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    struct nk_cluster *cluster = three_nodes();
    nodes_shard(cluster, 4, "n1", "n1");
    nodes_shard(cluster, NK_SHARDS_MAX - 1, "n1", "n1");
    gateway_router_update(router, cluster);
    gateway_router_set_reachable(router, 0, true);

    /* Shard 4 is the system shard. */
    gateway_router_set_leader(router, 0, 4, 5);
    gateway_router_set_leader(router, 0, UINT32_MAX, 5);
    cr_expect(!gateway_router_has_leader(router, 3));
    gateway_router_close(&router);
    nk_cluster_free(&cluster);
}

Test(gateway_router, a_range_has_one_shard_only_if_all_of_its_keys_have_the_same_tag)
{
    struct gateway_router *router;
    gateway_router_open("n1", 4, &router);
    struct nk_key_range range = {nk_bytes_of_string("{a}1"), nk_bytes_of_string("{a}9")};
    uint32_t shard;
    cr_assert(gateway_router_shard_of_range(router, range, &shard));
    cr_expect_eq(shard, gateway_router_shard_of_key(router, range.start));
    range.end = nk_bytes_of_string("{b}9");
    cr_expect_not(gateway_router_shard_of_range(router, range, &shard));
    gateway_router_close(&router);
}
