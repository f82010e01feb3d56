#include "services/shardhost/control/bootstrap/discovery/discovery.h"

#include <criterion/criterion.h>

TestSuite(discovery, .timeout = 10);

#define LISTENED_US (DISCOVERY_GROUP_LISTEN_US + 1)

static const struct discovery_options seeded = {.has_seeds = true};
static const struct discovery_options single = {.has_seeds = false};
static const uint64_t none[] = {0};

/* Returns a live, empty store whose seeds are all known. */
static struct discovery_store store_of(uint64_t id, const char *node_id, const uint64_t *seeds,
                                       size_t seed_count)
{
    return (struct discovery_store){
        .id = id,
        .node_id = node_id,
        .alive = true,
        .seeds_known = true,
        .seeds = seeds,
        .seed_count = seed_count,
        .seeds_missing = "",
    };
}

static void expect_action(const struct discovery_options *options,
                          const struct discovery_store *stores, size_t count,
                          enum discovery_action action, uint64_t store)
{
    struct discovery_decision decision = discovery_decide(options, stores, count, LISTENED_US);
    cr_expect_eq(decision.action, action);
    cr_expect_eq(decision.store != NULL ? decision.store->id : 0, store);
}

static void expect_text(const struct discovery_options *options,
                        const struct discovery_store *stores, size_t count, const char *expected)
{
    char memory[400];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    discovery_explain(options, stores, count, &text);
    cr_expect_str_eq(memory, expected);
}

Test(discovery, mismatched_shard_counts_prevent_bootstrap)
{
    const uint64_t both[] = {1, 2};
    struct discovery_store stores[] = {store_of(2, "n2", both, 2), store_of(1, "n1", both, 2)};
    stores[0].total_shards = 1024;
    stores[1].total_shards = 8;
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 2, "cluster.total_shards differs: 1024 here, 8 on n1");

    /* The store promised to join the other store's cluster before the setting was changed. */
    stores[0].promised_to = 1;
    struct discovery_store at_root[] = {stores[1], stores[0]};
    expect_action(&seeded, at_root, 2, DISCOVERY_WAIT, 0);
    at_root[1].total_shards = 8;
    expect_action(&seeded, at_root, 2, DISCOVERY_BOOTSTRAP, 0);
}

Test(discovery, store_without_seeds_bootstraps_after_one_second)
{
    struct discovery_store stores[] = {store_of(5, "n5", none, 0)};
    struct discovery_decision decision = discovery_decide(&single, stores, 1, 7);
    cr_expect_eq(decision.action, DISCOVERY_WAIT);
    cr_expect_eq(decision.until_us, DISCOVERY_LISTEN_US);
    expect_action(&single, stores, 1, DISCOVERY_BOOTSTRAP, 0);
}

/* All seed nodes of a running cluster may have been wiped at once, so empty stores must wait for an
 * existing cluster to contact them before they bootstrap a new one. */
Test(discovery, empty_stores_that_find_each_other_first_listen_for_an_existing_cluster)
{
    const uint64_t seeds[] = {1, 2};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 2), store_of(2, "n2", seeds, 2)};
    stores[1].promised_to = 1;
    struct discovery_decision decision = discovery_decide(&seeded, stores, 2, DISCOVERY_LISTEN_US);
    cr_expect_eq(decision.action, DISCOVERY_WAIT);
    cr_expect_eq(decision.until_us, DISCOVERY_GROUP_LISTEN_US);
    expect_action(&seeded, stores, 2, DISCOVERY_BOOTSTRAP, 0);
}

Test(discovery, prefers_the_cluster_at_the_seeds)
{
    const uint64_t seeds[] = {3};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 1), store_of(2, "n2", none, 0),
                                       store_of(3, "n3", none, 0)};
    stores[1].cluster_id[0] = 'B';
    stores[2].cluster_id[0] = 'A';
    struct discovery_decision decision = discovery_decide(&seeded, stores, 2, 7);
    cr_expect_eq(decision.action, DISCOVERY_WAIT);
    cr_expect_eq(decision.until_us, DISCOVERY_LISTEN_US);
    expect_action(&seeded, stores, 3, DISCOVERY_JOIN, 3);
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
}

Test(discovery, does_not_join_a_cluster_that_contacts_it_before_a_seed_responds)
{
    struct discovery_store stores[] = {store_of(1, "n1", none, 0), store_of(2, "n2", none, 0)};
    stores[0].seeds_missing = "10.0.0.3:7447 (no response)";
    stores[1].cluster_id[0] = 0xab;
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 2,
                "n2 belongs to cluster ab000000000000000000000000000000, but no seed is known to "
                "belong to it; start the seeds, or add a running member of the intended cluster to "
                "cluster.seed_nodes; missing: 10.0.0.3:7447 (no response)");
}

Test(discovery, joins_a_cluster_that_contacts_it_if_all_seeds_are_empty)
{
    const uint64_t seeds[] = {1, 2};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 2), store_of(2, "n2", seeds, 2),
                                       store_of(3, "n3", none, 0)};
    stores[2].cluster_id[0] = 'A';
    expect_action(&seeded, stores, 3, DISCOVERY_JOIN, 3);
    stores[1].seeds_missing = "10.0.0.4:7447 (no response)";
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
}

Test(discovery, store_without_a_gossip_process_follows_the_one_at_its_seeds)
{
    struct discovery_store stores[] = {store_of(1, "n1", none, 0), store_of(2, "n2", none, 0)};
    stores[0].seeds_known = false;
    stores[1].cluster_id[0] = 'A';
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    const struct discovery_options joined = {.has_seeds = true, .gossip_cluster_id = {'A'}};
    expect_action(&joined, stores, 2, DISCOVERY_JOIN, 2);
}

Test(discovery, keeps_its_promise_although_a_seed_is_missing)
{
    struct discovery_store stores[] = {store_of(2, "n2", none, 0), store_of(1, "n1", none, 0)};
    stores[0].seeds_missing = "norikv:7447 (no response)";
    stores[0].promised_to = 1;
    stores[1].cluster_id[0] = 'A';
    expect_action(&seeded, stores, 2, DISCOVERY_JOIN, 1);
}

Test(discovery, store_without_seeds_makes_no_promise)
{
    struct discovery_store stores[] = {store_of(5, "n5", none, 0), store_of(1, "n1", none, 0)};
    cr_expect_eq(discovery_decide(&single, stores, 2, 7).action, DISCOVERY_WAIT);
    expect_action(&single, stores, 2, DISCOVERY_BOOTSTRAP, 0);
}

Test(discovery, lowest_store_bootstraps_once_all_seeds_have_promised)
{
    const uint64_t seeds[] = {1, 2, 3};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 3), store_of(2, "n2", seeds, 3),
                                       store_of(3, "n3", seeds, 3)};
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
    stores[1].promised_to = 1;
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 3, "found: n1, n2; missing: store 0000000000000003 of n3");
    stores[2].promised_to = 2;
    expect_action(&seeded, stores, 3, DISCOVERY_BOOTSTRAP, 0);
    expect_text(&seeded, stores, 3,
                "found: n1, n2, n3; missing: none, the cluster is bootstrapping");
}

Test(discovery, promises_once_to_the_lowest_live_store)
{
    const uint64_t seeds[] = {1, 2, 3};
    struct discovery_store stores[] = {store_of(3, "n3", seeds, 3), store_of(2, "n2", seeds, 3),
                                       store_of(1, "n1", seeds, 3)};
    expect_action(&seeded, stores, 3, DISCOVERY_PROMISE, 1);
    stores[2].alive = false;
    expect_action(&seeded, stores, 3, DISCOVERY_PROMISE, 2);
    stores[0].promised_to = 2;
    stores[2].alive = true;
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
}

Test(discovery, waits_for_the_seeds_of_promising_stores)
{
    const uint64_t seeds_of_1[] = {2};
    const uint64_t seeds_of_2[] = {3};
    struct discovery_store stores[] = {store_of(1, "n1", seeds_of_1, 1),
                                       store_of(2, "n2", seeds_of_2, 1)};
    stores[1].promised_to = 1;
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 2, "found: n1, n2; missing: store 0000000000000003");
    stores[1].seed_count = 0;
    stores[1].seeds_missing = "10.0.0.3:7447";
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 2, "found: n1, n2; missing: 10.0.0.3:7447");
    stores[1].seeds_known = false;
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 2, "found: n1, n2; missing: the gossip process of n2");
}

Test(discovery, waits_for_another_store_if_it_is_its_own_only_seed)
{
    const uint64_t seeds[] = {1};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 1), store_of(2, "n2", seeds, 1)};
    expect_action(&seeded, stores, 1, DISCOVERY_WAIT, 0);
    expect_text(&seeded, stores, 1,
                "found: n1; missing: another store, because this node is the only seed; to start a "
                "single-node cluster, set cluster.bootstrap_expect to 1");
    const struct discovery_options one = {.has_seeds = true, .bootstrap_expect = 1};
    expect_action(&one, stores, 1, DISCOVERY_BOOTSTRAP, 0);
    stores[1].promised_to = 1;
    expect_action(&seeded, stores, 2, DISCOVERY_BOOTSTRAP, 0);
}

Test(discovery, bootstrap_expect_replaces_the_seeds)
{
    const struct discovery_options three = {.has_seeds = true, .bootstrap_expect = 3};
    struct discovery_store stores[] = {store_of(1, "n1", none, 0), store_of(2, "n2", none, 0),
                                       store_of(3, "n3", none, 0)};
    stores[0].seeds_missing = "norikv:7447";
    stores[1].promised_to = 1;
    expect_action(&three, stores, 3, DISCOVERY_WAIT, 0);
    expect_text(&three, stores, 3,
                "found: n1, n2; missing: 1 of the stores that cluster.bootstrap_expect requires");
    stores[2].promised_to = 1;
    expect_action(&three, stores, 3, DISCOVERY_BOOTSTRAP, 0);
}

Test(discovery, new_store_joins_an_existing_cluster)
{
    const uint64_t seeds[] = {1, 2};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 2), store_of(2, "n2", seeds, 2),
                                       store_of(3, "n3", seeds, 2)};
    stores[1].cluster_id[5] = 1;
    stores[2].cluster_id[5] = 1;
    expect_action(&seeded, stores, 3, DISCOVERY_JOIN, 2);
    expect_action(&single, stores, 3, DISCOVERY_JOIN, 2);
    stores[0].promised_to = 7;
    expect_action(&seeded, stores, 3, DISCOVERY_JOIN, 2);
    stores[1].alive = false;
    stores[2].alive = false;
    expect_action(&single, stores, 3, DISCOVERY_WAIT, 0);
    expect_text(&single, stores, 3,
                "waiting for a cluster whose nodes are unreachable: n2 belongs to cluster "
                "00000000000100000000000000000000");
}

Test(discovery, new_store_does_not_choose_between_two_clusters)
{
    struct discovery_store stores[] = {store_of(1, "n1", none, 0), store_of(2, "n2", none, 0),
                                       store_of(3, "n3", none, 0)};
    stores[1].cluster_id[0] = 0xab;
    stores[2].cluster_id[15] = 0xcd;
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
    expect_text(
        &seeded, stores, 3,
        "found two clusters and cannot choose between them: n2 belongs to cluster "
        "ab000000000000000000000000000000, n3 belongs to cluster 000000000000000000000000000000cd");
}

Test(discovery, reports_a_failed_bootstrap_node)
{
    struct discovery_store stores[] = {store_of(2, "n2", none, 0), store_of(1, "n1", none, 0)};
    stores[0].promised_to = 1;
    stores[1].alive = false;
    expect_action(&seeded, stores, 2, DISCOVERY_WAIT, 0);
    expect_text(
        &seeded, stores, 2,
        "found: n2, n1; missing: store 0000000000000001 of n1, which must bootstrap the cluster; "
        "if it is permanently lost, restart the other nodes with empty data directories");
}

Test(discovery, ignores_cyclic_promises)
{
    const uint64_t seeds[] = {2, 3};
    struct discovery_store stores[] = {store_of(1, "n1", seeds, 2), store_of(2, "n2", seeds, 2),
                                       store_of(3, "n3", seeds, 2)};
    stores[1].promised_to = 3;
    stores[2].promised_to = 2;
    expect_action(&seeded, stores, 3, DISCOVERY_WAIT, 0);
}

Test(discovery, listening_period_includes_the_first_contact_of_a_distant_node)
{
    const struct discovery_options options = {.first_contact_us = 1250 * NK_US_PER_MS};
    const struct discovery_store store = store_of(1, "n1", none, 0);
    uint64_t end_us = DISCOVERY_LISTEN_US + options.first_contact_us;
    struct discovery_decision decision = discovery_decide(&options, &store, 1, end_us - 1);
    cr_expect_eq(decision.action, DISCOVERY_WAIT);
    cr_expect_eq(decision.until_us, end_us);
    cr_expect_eq(discovery_decide(&options, &store, 1, end_us).action, DISCOVERY_BOOTSTRAP);
}

Test(discovery, store_waits_while_gossip_fetches_an_existing_cluster)
{
    const struct discovery_options fetching = {.has_seeds = true, .fetching_cluster = true};
    const uint64_t both[] = {1, 2};
    struct discovery_store stores[] = {store_of(1, "n1", both, 2), store_of(2, "n2", both, 2),
                                       store_of(3, "n3", both, 2)};
    stores[1].promised_to = 1;
    expect_action(&seeded, stores, 2, DISCOVERY_BOOTSTRAP, 0);
    expect_action(&fetching, stores, 2, DISCOVERY_WAIT, 0);

    /* The store waits, because the cluster whose registry it is fetching may be the cluster that
     * the seed nodes belong to. */
    stores[2].cluster_id[0] = 1;
    expect_action(&seeded, stores, 3, DISCOVERY_JOIN, 3);
    expect_action(&fetching, stores, 3, DISCOVERY_WAIT, 0);
}
