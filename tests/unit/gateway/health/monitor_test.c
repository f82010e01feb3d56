/* What a gateway tells about its health. */

#include <criterion/criterion.h>

#include "common/service/node_condition.h"
#include "services/gateway/health/monitor.h"
#include "tests/unit/fake_env/fake_env.h"

#include "tests/unit/gateway/nodes.h"
#include "tests/unit/gateway/health/reports.h"

TestSuite(health_monitor, .timeout = 10);

#define SHARDS REPORTS_SHARDS

struct reporting {
    struct fake_env fake;
    struct nk_health *health;
    struct gateway_router router;
    struct health_monitor *report;
    struct reports reports;
};

/* The reports describe one node, or two nodes of which n1 has the votes. */
static void open_report(struct reporting *reporting, size_t node_count)
{
    const char *group = node_count == 1 ? "V" : "VL";
    fake_env_open(&reporting->fake);
    reporting->fake.config.cluster.total_shards = SHARDS;
    reporting->health = reporting->fake.context.health;
    gateway_router_init(&reporting->router, "n1", SHARDS);
    health_monitor_open(&reporting->fake.context, &reporting->report);
    reports_init(&reporting->reports, node_count, 3, group, group);
}

static void show(struct reporting *reporting, bool registered)
{
    nk_health_beat(reporting->health);
    health_monitor_publish(reporting->report, registered, reporting->fake.now_us);
}

/* Advances the clock by a second and delivers the reports of the stores that are not silent. */
static void poll(struct reporting *reporting)
{
    const struct reports *reports = &reporting->reports;
    fake_env_advance(&reporting->fake, 1000);
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        struct nk_buf packed = {0};
        reports_pack(reports, i, reporting->fake.now_us, &packed);
        cr_assert(reports->stores[i].silent ||
                  health_monitor_add_report(reporting->report, reports->registry.stores[i].node_id,
                                            nk_buf_bytes(&packed), reporting->fake.now_us));
        nk_buf_deinit(&packed);
    }
    show(reporting, true);
}

static void mark_written(struct nk_cluster *cluster, uint32_t id)
{
    struct nk_cluster_shard shard = *nk_cluster_shard(cluster, id);
    shard.written = true;
    nk_cluster_put_shard(cluster, &shard);
}

static struct nk_cluster *two_nodes(void)
{
    struct nk_cluster *cluster = nodes_single(SHARDS);
    nodes_put(cluster, "n2", 7, NK_MEMBER_ALIVE, NULL);
    return cluster;
}

/* The shardhosts that have not failed are heard, and lead what gossip says. */
static void follow(struct reporting *reporting, const struct nk_cluster *cluster)
{
    struct gateway_router *router = &reporting->router;
    gateway_router_update(router, cluster);
    for (uint32_t i = 0; i < router->node_count; i++) {
        gateway_router_clear_leaders(router, i);
        gateway_router_set_reachable(router, i, router->nodes[i].state != NK_MEMBER_FAILED);
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        uint32_t leader = gateway_router_find(router, shard->leader_node);
        if (leader != GATEWAY_NODE_NONE) {
            gateway_router_set_leader(router, leader, shard->shard, shard->term);
        }
    }
    health_monitor_update_routes(reporting->report, cluster, &reporting->router);
}

static void close_report(struct reporting *reporting)
{
    gateway_router_deinit(&reporting->router);
    health_monitor_close(&reporting->report);
    reports_deinit(&reporting->reports);
    fake_env_close(&reporting->fake);
}

static void expect(struct reporting *reporting, enum nk_health_status status, const char *missing,
                   const char *where)
{
    const char *reason;
    cr_expect_eq(nk_health_status(reporting->health), status, "%s", where);
    cr_expect_eq(nk_health_ready(reporting->health, &reason), missing[0] == '\0', "%s", where);
    cr_expect_str_eq(reason, missing, "%s", where);
}

static void expect_health(struct reporting *reporting, const char *part, bool there)
{
    struct nk_buf json = {0};
    show(reporting, true);
    nk_health_json(reporting->health, &json);
    nk_buf_append_u8(&json, 0);
    cr_expect_eq(strstr((const char *)json.data, part) != NULL, there, "%s", json.data);
    nk_buf_deinit(&json);
}

Test(health_monitor, it_is_ready_when_a_shardhost_is_heard_and_healthy_when_nothing_is_missing)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    show(&reporting, false);
    expect(&reporting, NK_UNHEALTHY, "no-shardhost", "at the start");
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    show(&reporting, true);
    expect(&reporting, NK_DEGRADED, "", "heard, but without a report");
    poll(&reporting);
    expect(&reporting, NK_HEALTHY, "", "heard");
    show(&reporting, false);
    expect(&reporting, NK_DEGRADED, "", "gossip is gone");
    gateway_router_set_reachable(&reporting.router, 0, false);
    health_monitor_update_routes(reporting.report, cluster, &reporting.router);
    show(&reporting, true);
    expect(&reporting, NK_UNHEALTHY, "no-shardhost", "silent");
    follow(&reporting, cluster);
    health_monitor_stop(reporting.report);
    show(&reporting, true);
    expect(&reporting, NK_UNHEALTHY, "stopping", "stopping");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, the_reason_names_what_degrades_the_cluster)
{
    static const struct {
        enum nk_member_state gossip;
        struct reports_store n2;
        bool link_down;
        bool leaderless;
        enum nk_shard_health row;
        const char *reason;
    } cases[] = {
        {NK_MEMBER_ALIVE, .row = NK_SHARD_HEALTHY, .reason = "\"reason\":\"\""},
        {NK_MEMBER_SUSPECT, .row = NK_SHARD_HEALTHY, .reason = "node-down"},
        {NK_MEMBER_ALIVE, {.silent = true}, .row = NK_SHARD_DEGRADED, .reason = "node-down"},
        {NK_MEMBER_ALIVE,
         {.detached = true},
         .row = NK_SHARD_DEGRADED,
         .reason = "under-replicated"},
        {NK_MEMBER_ALIVE, .link_down = true, .row = NK_SHARD_DEGRADED, .reason = "link-down"},
        {NK_MEMBER_ALIVE, .leaderless = true, .row = NK_SHARD_UNAVAILABLE,
         .reason = "shards-unavailable"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct reporting reporting;
        open_report(&reporting, 2);
        struct nk_cluster *cluster = two_nodes();
        nodes_put(cluster, "n2", 7, cases[i].gossip, NULL);
        nodes_shard(cluster, 1, cases[i].leaderless ? "" : "n1", "n1,n2");
        mark_written(cluster, 1);
        reporting.reports.stores[1] = cases[i].n2;
        reporting.reports.link_down[0][1] = cases[i].link_down;
        reporting.reports.leaders[1] = cases[i].leaderless ? -1 : 0;
        follow(&reporting, cluster);
        poll(&reporting);
        struct nk_health_row *row = nk_health_row(reporting.health, 1);
        cr_expect_eq(atomic_load(&row->status), (int)cases[i].row, "case %zu", i);
        cr_expect_eq(atomic_load(&row->raft_term), 3, "case %zu", i);
        cr_expect_eq(atomic_load(&row->is_leader), !cases[i].leaderless, "case %zu", i);
        expect(&reporting, i == 0 ? NK_HEALTHY : NK_DEGRADED, "", cases[i].reason);
        expect_health(&reporting, cases[i].reason, true);
        nk_cluster_free(&cluster);
        close_report(&reporting);
    }
}

Test(health_monitor, a_cluster_without_any_leader_is_unhealthy_and_its_gateway_ready)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, NULL);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    nodes_shard(cluster, 1, "", "n1,n2");
    follow(&reporting, cluster);
    show(&reporting, true);
    expect(&reporting, NK_UNHEALTHY, "", "stale reads go on");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, the_system_shard_and_unwritten_shards_count_but_are_not_listed)
{
    for (uint32_t shard = SHARDS - 1; shard <= SHARDS; shard++) {
        struct reporting reporting;
        open_report(&reporting, 1);
        struct nk_cluster *cluster = nodes_single(SHARDS - 1);
        struct nk_cluster_shard unwritten = {.shard = SHARDS - 1};
        nk_cluster_put_shard(cluster, &unwritten);
        reporting.reports.leaders[shard] = -1;
        follow(&reporting, cluster);
        poll(&reporting);
        expect_health(&reporting, "shards-unavailable", true);
        expect_health(&reporting, shard < SHARDS ? "unavailable\":[3]" : "unavailable\":[4]", true);
        cr_expect_eq(atomic_load(&nk_health_row(reporting.health, SHARDS - 1)->status),
                     NK_SHARD_UNUSED);
        reporting.reports.leaders[shard] = 0;
        poll(&reporting);
        expect(&reporting, NK_HEALTHY, "", "every shard has a leader");
        nk_cluster_free(&cluster);
        close_report(&reporting);
    }
}

Test(health_monitor, a_registered_node_that_gossip_does_not_list_is_reported_as_failed)
{
    struct reporting reporting;
    open_report(&reporting, 2);
    struct nk_cluster *cluster = nodes_single(SHARDS);
    reporting.reports.stores[1].silent = true;
    follow(&reporting, cluster);
    poll(&reporting);
    expect_health(&reporting, "\"n2\",\"addr\":\"\",\"role\":\"failed\",\"reporting\":false", true);
    cr_expect_eq(fake_env_metric(&reporting.fake, "cluster_absent_nodes"), 1);
    cr_expect_eq(fake_env_metric(&reporting.fake, "cluster_shards{state=\"under_replicated\"}"),
                 SHARDS + 1);
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, a_failed_node_that_never_joined_does_not_degrade_the_cluster)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    struct nk_cluster *cluster = nodes_single(SHARDS);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    follow(&reporting, cluster);
    poll(&reporting);
    expect(&reporting, NK_HEALTHY, "", "n2 is not in the registry");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, an_upgrade_degrades_the_cluster_and_leaves_the_gateway_ready)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    cr_expect(health_monitor_add_report(reporting.report, "n1", nk_bytes_of(NULL, 0), 0));
    expect_health(&reporting, "upgrade-in-progress", true);
    expect_health(&reporting, "\"unavailable\":0,\"unknown\":5", true);
    expect(&reporting, NK_DEGRADED, "", "upgrading");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, the_loss_and_the_return_of_redundancy_are_each_logged_once)
{
    struct reporting reporting;
    open_report(&reporting, 2);
    struct nk_cluster *cluster = two_nodes();
    follow(&reporting, cluster);
    poll(&reporting);
    for (int failed = 1; failed >= 0; failed--) {
        reporting.reports.stores[1].detached = failed;
        for (int i = 0; i < 10; i++) {
            poll(&reporting);
        }
        cr_expect_str_eq(reporting.fake.log_message,
                         failed ? "redundancy lost" : "redundancy restored");
        cr_expect_eq(reporting.fake.log_counts[NK_LOG_WARN], 1);
        cr_expect_eq(reporting.fake.log_counts[NK_LOG_INFO], !failed);
    }
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, positions_come_from_shardhosts_and_are_not_trusted)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    uint32_t shards[] = {2, SHARDS}; /* the second one does not exist */
    uint64_t committed[] = {17, 18};
    uint64_t applied[] = {15, 16};
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.shard = shards;
    positions.n_shard = 2;
    positions.commit_index = committed;
    positions.n_commit_index = 2;
    positions.last_applied = applied;
    uint8_t packed[64];
    for (size_t count = 0; count <= 2; count++) {
        positions.n_last_applied = count;
        size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
        cr_expect_eq(
            health_monitor_add_report(reporting.report, "n1", nk_bytes_of(packed, size), 0),
            count == 2, "%zu", count);
    }
    cr_expect_eq(atomic_load(&nk_health_row(reporting.health, 2)->commit_index), 17);
    cr_expect_eq(atomic_load(&nk_health_row(reporting.health, 2)->last_applied), 15);
    cr_expect_not(health_monitor_add_report(reporting.report, "n1", nk_bytes_of_string("\xff"), 0));
    close_report(&reporting);
}

Test(health_monitor, health_has_what_a_shardhost_says_of_itself_while_it_is_heard)
{
    struct reporting reporting;
    open_report(&reporting, 1);
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.sync_us = 85000;
    positions.trouble = (char *)"disk slow";
    positions.damaged = (char *)"1, 7";
    uint8_t packed[64];
    size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
    cr_expect(health_monitor_add_report(reporting.report, "n1", nk_bytes_of(packed, size), 0));
    static const char said[] =
        "\"sync_us\":85000,\"degraded_reason\":\"disk slow\",\"corrupt_shards\":\"1, 7\"";
    expect_health(&reporting, said, true);
    expect_health(&reporting, "\"reason\":\"shard-quarantined\"", true);
    follow(&reporting, cluster);
    expect_health(&reporting, said, true);
    gateway_router_set_reachable(&reporting.router, gateway_router_find(&reporting.router, "n1"),
                                 false);
    health_monitor_update_routes(reporting.report, cluster, &reporting.router);
    expect_health(&reporting, said, false);
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(health_monitor, a_disk_condition_degrades_the_cluster_until_no_shardhost_has_one)
{
    struct reporting reporting;
    open_report(&reporting, 2);
    struct nk_cluster *cluster = two_nodes();
    follow(&reporting, cluster);
    static const struct {
        uint32_t conditions[2];
        const char *json;
    } rounds[] = {
        {{NK_CONDITION(DISK_FULL), 0}, "\"reason\":\"disk-full\""},
        {{0, NK_CONDITION(DISK_FULL)}, "\"reason\":\"disk-full\""},
        {{NK_CONDITION(DISK_STALLED), 0}, "\"reason\":\"disk-stalled\""},
        {{0, NK_CONDITION(DISK_STALLED)}, "\"conditions\":[\"disk-stalled\"]"},
        {{0, 0}, "{\"status\":\"healthy\""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(rounds); i++) {
        reporting.reports.stores[0].conditions = rounds[i].conditions[0];
        reporting.reports.stores[1].conditions = rounds[i].conditions[1];
        poll(&reporting);
        expect_health(&reporting, rounds[i].json, true);
    }
    nk_cluster_free(&cluster);
    close_report(&reporting);
}
