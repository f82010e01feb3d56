#include "common/registry/cluster_registry.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/service/version.h"

#define SHARDS 4

static struct nk_cluster_registry registry;

/* Creates a registry with the stores 11, 12 and 13 on the nodes a, b and c. */
static void set_up(void)
{
    registry = (struct nk_cluster_registry){
        .cluster_id = {7},
        .version = {.recovery = 1, .index = 9},
        .cluster_version = nk_version_current(),
        .version_held = true,
        .settings = {SHARDS, 3, 1000},
        .first_configurations = nk_alloc_zero(SHARDS, sizeof(struct nk_first_configuration)),
    };
    cr_assert_eq(nk_cluster_registry_join(&registry, 11, "a"), NK_OK);
    cr_assert_eq(nk_cluster_registry_join(&registry, 12, "b"), NK_OK);
    cr_assert_eq(nk_cluster_registry_join(&registry, 13, "c"), NK_OK);
    for (size_t i = 0; i < SHARDS; i++) {
        registry.first_configurations[i] = (struct nk_first_configuration){
            .members = {2, 0, 1}, .member_count = 3, .voter_count = 2};
    }
}

static void tear_down(void)
{
    nk_cluster_registry_deinit(&registry);
}

TestSuite(cluster_registry, .init = set_up, .fini = tear_down, .timeout = 10);

static enum nk_err round_trip(enum nk_registry_extent written, enum nk_registry_extent read,
                              struct nk_cluster_registry *out_registry)
{
    struct nk_buf bytes = {0};
    nk_cluster_registry_encode(&registry, written, &bytes);
    enum nk_err err = nk_cluster_registry_decode(nk_buf_bytes(&bytes), read, out_registry);
    nk_buf_deinit(&bytes);
    return err;
}

Test(cluster_registry, a_store_without_a_record_is_unknown_and_not_lost)
{
    cr_expect_eq(nk_cluster_registry_state(&registry, 99), NK_STORE_UNKNOWN);
    cr_expect_not(nk_store_is_lost(NK_STORE_UNKNOWN));
}

Test(cluster_registry, a_new_store_replaces_the_previous_store_of_its_node)
{
    cr_assert_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_OK);
    cr_expect_eq(nk_cluster_registry_state(&registry, 12), NK_STORE_REPLACED);
    cr_expect_eq(nk_cluster_registry_find_node(&registry, "b")->store, 22);
    cr_expect_eq(nk_cluster_registry_count(&registry, NK_STORE_ACTIVE), 3);
}

Test(cluster_registry, a_replaced_store_can_return_until_it_is_removed)
{
    cr_assert_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_OK);
    cr_assert_eq(nk_cluster_registry_join(&registry, 12, "b"), NK_OK);
    cr_expect_eq(nk_cluster_registry_state(&registry, 12), NK_STORE_ACTIVE);
    cr_expect_eq(nk_cluster_registry_retire(&registry, NK_STORE_REPLACED), 1);
    cr_expect_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_CONFLICT);
    cr_expect_eq(nk_cluster_registry_find_node(&registry, "b")->store, 12);
}

Test(cluster_registry, rejected_join_leaves_the_registry_unchanged)
{
    cr_expect_eq(nk_cluster_registry_join(&registry, 12, "b"), NK_EXISTS);
    cr_expect_eq(nk_cluster_registry_join(&registry, 12, "a"), NK_CONFLICT);
    cr_expect_eq(nk_cluster_registry_join(&registry, 0, "a"), NK_INVALID);
    cr_expect_eq(nk_cluster_registry_join(&registry, 22, "no spaces"), NK_INVALID);
    while (registry.store_count < NK_STORES_MAX) {
        uint64_t store = 100 + registry.store_count;
        cr_assert_eq(nk_cluster_registry_add(&registry, store, "old", NK_STORE_REMOVED), NK_OK);
    }
    cr_expect_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_BUSY);
    cr_expect_eq(nk_cluster_registry_count(&registry, NK_STORE_ACTIVE), 3);
}

Test(cluster_registry, a_store_with_a_placeholder_name_gets_its_node_id_when_it_joins)
{
    char placeholder[NK_NODE_ID_BYTES_MAX + 1];
    nk_store_placeholder_name(14, placeholder);
    cr_assert_eq(nk_cluster_registry_add(&registry, 14, placeholder, NK_STORE_ACTIVE), NK_OK);
    cr_assert_eq(nk_cluster_registry_join(&registry, 14, "d"), NK_OK);
    cr_expect_eq(nk_cluster_registry_find_node(&registry, "d")->store, 14);
    cr_expect_null(nk_cluster_registry_find_node(&registry, placeholder));
}

Test(cluster_registry, removing_a_node_removes_all_of_its_stores)
{
    cr_assert_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_OK);
    cr_expect_eq(nk_cluster_registry_remove_node(&registry, "b"), 2);
    cr_expect_eq(nk_cluster_registry_remove_node(&registry, "b"), 0);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, 0), 2);
}

Test(cluster_registry, nodes_are_missing_until_they_are_added_or_the_factor_is_lowered)
{
    cr_expect_eq(nk_cluster_registry_missing_nodes(&registry), 0);
    cr_assert_eq(nk_cluster_registry_remove_node(&registry, "b"), 1);
    cr_assert_eq(nk_cluster_registry_ban(&registry, registry.stores[2].store, "c"), NK_OK);
    cr_expect_eq(nk_cluster_registry_missing_nodes(&registry), 2);
    cr_assert_eq(nk_cluster_registry_join(&registry, 14, "d"), NK_OK);
    cr_expect_eq(nk_cluster_registry_missing_nodes(&registry), 1);
    nk_cluster_registry_set_replication_factor(&registry, 2);
    cr_expect_eq(nk_cluster_registry_missing_nodes(&registry), 0);

    /* The cluster has not reached the higher factor since the operator accepted the lower one. */
    nk_cluster_registry_set_replication_factor(&registry, 5);
    cr_expect_eq(nk_cluster_registry_missing_nodes(&registry), 0);
}

Test(cluster_registry, zones_are_missing_only_if_another_node_in_service_has_one)
{
    cr_expect_eq(nk_cluster_registry_missing_zones(&registry), 0);
    cr_assert(nk_cluster_registry_set_zone(&registry, registry.stores[1].store, "east"));
    cr_expect_eq(nk_cluster_registry_missing_zones(&registry), 2);
    cr_assert_eq(nk_cluster_registry_remove_node(&registry, "b"), 1);
    cr_expect_eq(nk_cluster_registry_missing_zones(&registry), 0);
}

Test(cluster_registry, the_planner_receives_the_zone_of_each_store)
{
    strcpy(registry.stores[1].zone, "east");
    struct planner_node *nodes = nk_cluster_registry_planner_nodes(&registry);
    cr_expect_str_eq(nodes[0].zone, "");
    cr_expect_str_eq(nodes[1].zone, "east");
    nk_free(nodes);
}

Test(cluster_registry, the_system_shard_has_its_own_replication_factor)
{
    cr_assert_eq(nk_cluster_registry_join(&registry, 14, "d"), NK_OK);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, SHARDS - 1), 3);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, SHARDS), 3);
    cr_assert_eq(nk_cluster_registry_join(&registry, 15, "e"), NK_OK);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, SHARDS - 1), 3);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, SHARDS), 5);
}

Test(cluster_registry, a_decommission_continues_after_the_disk_is_replaced)
{
    registry.stores[1].state = NK_STORE_DECOMMISSIONING;
    cr_assert_eq(nk_cluster_registry_join(&registry, 22, "b"), NK_OK);
    cr_expect_eq(nk_cluster_registry_state(&registry, 22), NK_STORE_DECOMMISSIONING);
    cr_expect_eq(nk_cluster_registry_expected_replicas(&registry, 0), 3);
}

Test(cluster_registry, orders_versions_by_recovery_before_index)
{
    struct nk_registry_version recovered = {.recovery = 2, .index = 1};
    cr_expect_gt(nk_registry_version_compare(recovered, registry.version), 0);
    cr_expect_lt(nk_registry_version_compare((struct nk_registry_version){1, 8}, registry.version),
                 0);
    cr_expect_eq(nk_registry_version_compare(registry.version, registry.version), 0);
}

Test(cluster_registry, round_trips_a_registry)
{
    struct nk_cluster_registry read;
    strcpy(registry.stores[1].zone, "west");
    cr_assert_eq(round_trip(NK_REGISTRY_COMPLETE, NK_REGISTRY_COMPLETE, &read), NK_OK);
    cr_expect_arr_eq(read.cluster_id, registry.cluster_id, sizeof read.cluster_id);
    cr_expect_eq(nk_registry_version_compare(read.version, registry.version), 0);
    cr_expect_eq(read.cluster_version, registry.cluster_version);
    cr_expect(read.version_held);
    cr_expect_arr_eq(&read.settings, &registry.settings, sizeof read.settings);
    cr_expect_str_eq(nk_cluster_registry_find(&read, 12)->zone, "west");
    cr_expect_eq(read.first_configurations[3].members[2], 1);
    cr_expect_eq(read.first_configurations[3].voter_count, 2);
    nk_cluster_registry_deinit(&read);
}

Test(cluster_registry, a_summary_is_not_accepted_as_a_complete_registry)
{
    struct nk_cluster_registry read;
    cr_expect_eq(round_trip(NK_REGISTRY_SUMMARY, NK_REGISTRY_COMPLETE, &read), NK_CORRUPT);
    cr_assert_eq(round_trip(NK_REGISTRY_SUMMARY, NK_REGISTRY_SUMMARY, &read), NK_OK);
    cr_expect_null(read.first_configurations);
    nk_cluster_registry_deinit(&read);
}

Test(cluster_registry, a_first_configuration_must_name_distinct_recorded_stores)
{
    struct nk_cluster_registry read;
    registry.first_configurations[2].members[1] = 3;
    cr_expect_eq(round_trip(NK_REGISTRY_COMPLETE, NK_REGISTRY_COMPLETE, &read), NK_CORRUPT);
    registry.first_configurations[2].members[1] = 2;
    cr_expect_eq(round_trip(NK_REGISTRY_COMPLETE, NK_REGISTRY_COMPLETE, &read), NK_CORRUPT);
}

Test(cluster_registry, rejects_a_newer_format)
{
    static const uint8_t format_2[] = {0x08, 0x02};
    struct nk_cluster_registry read;
    cr_expect_eq(nk_cluster_registry_decode(nk_bytes_of(format_2, sizeof format_2),
                                            NK_REGISTRY_SUMMARY, &read),
                 NK_FORMAT_TOO_NEW);
}

Test(cluster_registry, differing_settings_are_listed_with_both_values)
{
    struct nk_cluster_settings ours = registry.settings;
    ours.replication_factor = 1;
    size_t position = 0;
    struct nk_setting_difference found;
    cr_assert(nk_cluster_settings_next_difference(&ours, &registry.settings, &position, &found));
    cr_expect_str_eq(found.name, "cluster.replication_factor");
    cr_expect(found.ours == 1 && found.theirs == 3);
    cr_expect_not(
        nk_cluster_settings_next_difference(&ours, &registry.settings, &position, &found));
}
