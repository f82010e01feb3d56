/* Tests the evaluation of cluster health and of the risk of stopping nodes. */

#include <criterion/criterion.h>

#include "common/service/node_condition.h"
#include "services/gateway/health/cluster_health.h"

#include "tests/unit/gateway/health/reports.h"

#define ALL_SHARDS (REPORTS_SHARDS + 1)

static struct reports reports;
static struct nk_health_reports received;
static struct cluster_health health;
static uint64_t now_us;

static void set_up(void)
{
    nk_health_reports_init(&received, REPORTS_SHARDS);
    now_us = 100 * NK_US_PER_SEC;
}

static void tear_down(void)
{
    cluster_health_deinit(&health);
    nk_health_reports_deinit(&received);
    reports_deinit(&reports);
}

TestSuite(cluster_health, .init = set_up, .fini = tear_down, .timeout = 10);

static void evaluate(struct health_query query)
{
    query.now_us = now_us;
    cluster_health_deinit(&health);
    cluster_health_evaluate(&received, &query, &health);
}

/* Advances the clock by a second, delivers the reports and evaluates them. */
static void poll(void)
{
    now_us += NK_US_PER_SEC;
    reports_deliver(&reports, &received, now_us);
    evaluate((struct health_query){0});
}

/* Returns the risk to shard 0 of stopping a node, based only on observations made after
 * `since_us`. */
static enum shard_risk risk_since(const char *node_id, uint64_t since_us)
{
    evaluate(
        (struct health_query){.since_us = since_us, .stopping = &node_id, .stopping_count = 1});
    return health.shards[0].risk;
}

static enum shard_risk risk_of(const char *node_id)
{
    return risk_since(node_id, 0);
}

Test(cluster_health, every_shard_is_at_risk_without_reports)
{
    evaluate((struct health_query){0});
    cr_expect_eq(health.unreported, ALL_SHARDS);
    cr_expect_eq(health.at_risk, ALL_SHARDS);
}

Test(cluster_health, three_following_voters_tolerate_one_stop_but_not_two)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(health.at_risk_if_a_node_fails, 0);
    cr_expect_eq(risk_of("n1"), SHARD_RISK_NONE);
    evaluate((struct health_query){.stopping = (const char *[]){"n2", "n3"}, .stopping_count = 2});
    cr_expect_eq(health.at_risk, ALL_SHARDS);
}

Test(cluster_health, an_unchanged_report_renews_only_the_report_with_the_same_hash)
{
    reports_init(&reports, REPORTS_STORES_MAX, 3, "VVV---", "VVVVV-");
    reports.shards_hash = 7;
    poll();
    cr_expect_eq(nk_health_reports_known_hash(&received, "n1", now_us), 7);
    reports.shards_unchanged = true;
    for (size_t i = 0; i < 40; i++) {
        poll();
    }
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(risk_since("n1", now_us - 1), SHARD_RISK_NONE);
    cr_expect_eq(nk_health_reports_known_hash(&received, "n1", now_us), 0);
    reports.shards_hash = 8;
    for (size_t i = 0; i < 6; i++) {
        poll();
    }
    cr_expect_eq(health.unreported, ALL_SHARDS);
}

Test(cluster_health, a_complete_report_is_requested_after_a_report_with_an_unknown_hash)
{
    reports_init(&reports, REPORTS_STORES_MAX, 3, "VVV---", "VVVVV-");
    reports.shards_hash = 7;
    poll();
    reports.shards_hash = 8;
    reports.shards_unchanged = true;
    poll();
    cr_expect_eq(nk_health_reports_known_hash(&received, "n1", now_us), 0);
}

Test(cluster_health, an_unchanged_report_does_not_renew_a_shard_that_has_a_new_leader)
{
    reports_init(&reports, REPORTS_STORES_MAX, 3, "VVV---", "VVVVV-");
    reports.shards_hash = 7;
    poll();
    reports.stores[0].silent = true;
    reports.leaders[0] = 1;
    reports.term++;
    poll();
    uint64_t reported_us = now_us;
    reports.stores[0].silent = false;
    reports.stores[1].silent = true;
    reports.shards_unchanged = true;
    poll();
    cr_expect_eq(received.shards[0].reported_us, reported_us);
    cr_expect_eq(received.shards[1].reported_us, now_us);
    cr_expect_eq(nk_health_reports_known_hash(&received, "n1", now_us), 0);
}

Test(cluster_health, a_cluster_that_has_lost_nodes_is_under_replicated)
{
    reports_init(&reports, 3, 3, "V--", "V--");
    cr_assert_eq(nk_cluster_registry_remove_node(&reports.registry, "n2"), 1);
    cr_assert_eq(nk_cluster_registry_remove_node(&reports.registry, "n3"), 1);
    poll();
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
    for (size_t id = 0; id < ALL_SHARDS; id++) {
        cr_expect(health.shards[id].awaits_nodes);
    }
    nk_cluster_registry_set_replication_factor(&reports.registry, 1);
    reports.registry.version.index++;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
}

Test(cluster_health, a_replica_needs_every_kind_of_report_to_count_as_following)
{
    static const struct reports_store faults[] = {
        {.silent = true},
        {.conditions = NK_CONDITION(DISK_FULL)},
        {.conditions = NK_CONDITION(DISK_STALLED)},
        {.conditions = NK_CONDITION(STOPPING)},
        {.conditions = (uint32_t)1 << 31},
        {.shard0_corrupt = true},
        {.detached = true},
    };
    reports_init(&reports, 3, 3, "VVV", "VVV");
    for (size_t i = 0; i < NK_COUNT_OF(faults); i++) {
        reports.stores[2] = (struct reports_store){.conditions = NK_CONDITION(DISK_SLOW)};
        poll();
        cr_expect_eq(health.healthy, ALL_SHARDS, "case %zu", i);
        reports.stores[2] = faults[i];
        now_us += HEALTH_STALE_US;
        poll();
        cr_expect_eq(health.shards[0].replication, SHARD_REPLICATION_UNDER_REPLICATED, "%zu", i);
        cr_expect_eq(health.stores[2].not_following, faults[i].shard0_corrupt ? 1 : ALL_SHARDS);
        cr_expect_eq(health.stores[1].shards_at_risk, health.stores[2].not_following);
        cr_expect_eq(risk_of("n2"), SHARD_RISK_NO_QUORUM, "case %zu", i);
        cr_expect_eq(risk_of("n3"), SHARD_RISK_NONE, "case %zu", i);
    }
}

Test(cluster_health, the_remaining_voters_need_a_link_to_each_other)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    reports.link_down[1][2] = true;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(health.stores[1].links_down, 1);
    cr_expect_eq(health.at_risk_if_a_node_fails, ALL_SHARDS);
    cr_expect_eq(risk_of("n1"), SHARD_RISK_LINK_DOWN);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
    reports.link_down[2][0] = true;
    poll();
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NO_QUORUM);
}

Test(cluster_health, a_follower_under_load_is_following_until_it_stops_advancing)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    reports.stores[2].lag = 5000;
    for (int i = 0; i < 20; i++) {
        reports.last_index += 10000;
        poll();
        cr_expect_eq(health.healthy, ALL_SHARDS, "second %d", i);
    }
    uint64_t stalled_us = now_us;
    poll();
    cr_expect_eq(risk_since("n2", stalled_us), SHARD_RISK_NO_QUORUM);
    for (int i = 0; i < 5; i++) {
        poll();
    }
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
}

Test(cluster_health, a_move_under_load_keeps_the_shard_healthy_but_delays_a_stop_check)
{
    reports_init(&reports, 4, 3, "VVVL", "VVV-");
    poll();
    reports.groups[0] = "VV-V";
    reports.last_index++;
    reports.stores[1].lag = reports.stores[3].lag = 1;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(risk_of("n1"), SHARD_RISK_NO_QUORUM);
    reports.last_index++;
    poll();
    cr_expect_eq(risk_of("n1"), SHARD_RISK_NONE);
}

Test(cluster_health, a_stop_check_ignores_progress_that_a_former_leader_reports_in_the_same_poll)
{
    reports_init(&reports, 4, 3, "VVVL", "VVV-");
    poll();
    reports.groups[0] = "-VVV";
    reports.leaders[0] = 1;
    reports.term++;
    reports.last_index++;
    reports.stores[3].lag = 1;
    reports_deliver(&reports, &received, received.shards[0].reported_us);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NO_QUORUM);
    reports.stores[3].lag = 0;
    poll();
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
}

static void delay_links_to(size_t position)
{
    for (size_t i = 0; i < received.host_count; i++) {
        for (size_t j = 0; j < received.hosts[i].link_count; j++) {
            if (received.hosts[i].links[j].store == received.registry.stores[position].store) {
                received.hosts[i].links[j].delay_us = UINT64_MAX;
            }
        }
    }
}

Test(cluster_health, a_slow_link_does_not_extend_the_lag_limit_of_other_links)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    reports.stores[2].lag = 1;
    reports.last_index++;
    for (int second = 1; second <= 8; second++) {
        poll();
    }
    delay_links_to(1);
    evaluate((struct health_query){0});
    cr_expect_eq(health.healthy, 0);
}

Test(cluster_health, a_slow_link_extends_the_permitted_lag_but_not_for_a_stop_check)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    uint64_t request_us = now_us + 1;
    reports.stores[2].lag = 1;
    reports.last_index++;
    for (int second = 1; second <= 15; second++) {
        poll();
        delay_links_to(2);
        evaluate((struct health_query){0});
        cr_expect_eq(health.healthy, second < 15 ? ALL_SHARDS : 0, "second %d", second);
        cr_expect_eq(risk_since("n2", request_us), SHARD_RISK_NO_QUORUM);
    }
}

Test(cluster_health, a_check_ignores_reports_and_probes_from_before_its_request)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    uint64_t request_us = now_us + 1;
    cr_expect_eq(risk_since("n1", request_us), SHARD_RISK_NO_LEADER);
    reports.probe_age_us = NK_US_PER_SEC;
    poll();
    cr_expect_eq(risk_since("n1", request_us), SHARD_RISK_NO_QUORUM);
    poll();
    cr_expect_eq(risk_since("n1", request_us), SHARD_RISK_NONE);
}

Test(cluster_health, stale_reports_are_not_healthy)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    now_us += HEALTH_STALE_US;
    evaluate((struct health_query){0});
    cr_expect_eq(health.unreported, ALL_SHARDS);
    cr_expect_eq(health.absent_stores, 3);
}

Test(cluster_health, congestion_extends_the_validity_of_reports)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    received.congestion_us = NK_US_PER_SEC;
    now_us += HEALTH_STALE_US;
    evaluate((struct health_query){0});
    cr_expect_eq(health.healthy, ALL_SHARDS);
    now_us += 2 * NK_US_PER_SEC;
    evaluate((struct health_query){0});
    cr_expect_eq(health.unreported, ALL_SHARDS);
}

Test(cluster_health, a_leader_transfer_is_tolerated_but_a_missing_leader_is_not)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    poll();
    reports.leaders[REPORTS_SHARDS] = -1;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    poll();
    cr_expect_eq(health.unreported, 1);
    cr_expect_eq(health.at_risk, 1);
}

Test(cluster_health, a_deposed_leader_does_not_override_its_successor)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    reports.stores[2].detached = true;
    poll();
    reports.term--;
    reports.stores[2].detached = false;
    poll();
    cr_expect_eq(health.healthy, 0);
}

Test(cluster_health, a_joint_configuration_needs_a_quorum_in_both_halves)
{
    reports_init(&reports, 4, 3, "VVON", "VVVV");
    poll();
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
    for (size_t store = 2; store <= 3; store++) {
        reports.stores[2].detached = store == 2;
        reports.stores[3].detached = store == 3;
        poll();
        cr_expect_eq(risk_of("n2"), SHARD_RISK_NO_QUORUM, "store %zu", store);
    }
}

Test(cluster_health, the_quorum_must_survive_the_promotion_of_learners)
{
    reports_init(&reports, 4, 3, "VVVL", "VVVV");
    poll();
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
    reports.stores[3].detached = true;
    poll();
    cr_expect_eq(risk_of("n2"), SHARD_RISK_MEMBERSHIP_CHANGE);
    cr_expect_eq(risk_of("n4"), SHARD_RISK_NONE);
}

Test(cluster_health, the_quorum_must_survive_up_replication_onto_a_stopping_node)
{
    reports_init(&reports, 4, 5, "VVV-", "VVV-");
    poll();
    cr_expect_eq(risk_of("n4"), SHARD_RISK_NONE);
    cr_expect_eq(risk_of("unregistered"), SHARD_RISK_NONE);
    reports.stores[2].detached = true;
    poll();
    cr_expect_eq(risk_of("n4"), SHARD_RISK_MEMBERSHIP_CHANGE);
    cr_expect_eq(risk_of("unregistered"), SHARD_RISK_MEMBERSHIP_CHANGE);
}

Test(cluster_health, the_target_of_a_move_may_become_the_only_voter)
{
    reports_init(&reports, 2, 1, "VL", "VL");
    poll();
    cr_expect_eq(risk_of("n2"), SHARD_RISK_MEMBERSHIP_CHANGE);
}

Test(cluster_health, two_nodes_are_healthy_and_only_the_learner_may_stop)
{
    reports_init(&reports, 2, 3, "VL", "VL");
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(risk_of("n1"), SHARD_RISK_NO_QUORUM);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
}

Test(cluster_health, the_registry_determines_the_expected_number_of_replicas)
{
    reports_init(&reports, 3, 3, "V--", "VVL");
    poll();
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
    cr_expect_eq(health.single_copy, REPORTS_SHARDS);
}

Test(cluster_health, replicas_on_full_disks_still_count_as_copies)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    for (size_t i = 0; i < 3; i++) {
        reports.stores[i].conditions = NK_CONDITION(DISK_FULL);
    }
    poll();
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
    cr_expect_eq(health.single_copy, 0);
}

Test(cluster_health, a_disk_that_is_reclaiming_space_is_healthy_but_cannot_replace_a_stopped_node)
{
    reports_init(&reports, REPORTS_STORES_MAX, 3, "VVV---", "VVVVV-");
    reports.shards_hash = 7;
    poll();
    reports.shards_unchanged = true;
    reports.stores[1].disk_reclaiming = true;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(health.at_risk_if_a_node_fails, 0);
    cr_expect_eq(risk_of("n3"), SHARD_RISK_NO_QUORUM);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NONE);
    reports.stores[1].disk_reclaiming = false;
    poll();
    cr_expect_eq(risk_of("n3"), SHARD_RISK_NONE);
}

Test(cluster_health, an_absent_store_counts_even_without_replicas)
{
    reports_init(&reports, 6, 3, "VVV", "VVVVV");
    reports.stores[5].silent = true;
    poll();
    cr_expect_eq(health.healthy, ALL_SHARDS);
    cr_expect_eq(health.absent_stores, 1);
}

Test(cluster_health, a_replaced_store_votes_and_stops_with_its_node)
{
    reports_init(&reports, 5, 5, "VVVVV", "VVVVV");
    cr_assert_eq(nk_cluster_registry_join(&reports.registry, 105, "n5"), NK_OK);
    reports.stores[5].silent = true;
    reports.stores[2].detached = true;
    reports.stores[3].detached = true;
    reports.groups[0] = "VV--V";
    poll();
    cr_expect_eq(health.stores[4].following, ALL_SHARDS);
    cr_expect_eq(health.shards[0].replication, SHARD_REPLICATION_UNDER_REPLICATED);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_MEMBERSHIP_CHANGE, "n5 is about to be evicted");
    cr_expect_eq(risk_of("n5"), SHARD_RISK_NONE);
    cr_expect_eq(health.shards[1].risk, SHARD_RISK_NO_QUORUM);
}

Test(cluster_health, a_voter_that_the_registry_does_not_list_is_not_following)
{
    reports_init(&reports, 2, 3, "VVV", "VVV");
    poll();
    cr_expect_eq(health.under_replicated, ALL_SHARDS);
    cr_expect_eq(risk_of("n2"), SHARD_RISK_NO_QUORUM);
}

Test(cluster_health, the_newest_registry_wins)
{
    reports_init(&reports, 3, 3, "VVV", "VVV");
    reports.registry.version.index = 9;
    poll();
    reports.registry.version.index = 8;
    reports.registry.store_count = 2;
    poll();
    cr_expect_eq(health.store_count, 3);
}
