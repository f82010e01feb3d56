/* Tests the health status that a gateway reports. */

#include <criterion/criterion.h>
#include <ctype.h>
#include <stdio.h>

#include "common/service/node_condition.h"
#include "services/gateway/health/advice.h"
#include "services/gateway/health/monitor.h"
#include "tests/unit/fake_env/fake_env.h"

#include "tests/unit/gateway/nodes.h"
#include "tests/unit/gateway/health/reports.h"

TestSuite(health_monitor, .timeout = 10);

#define SHARDS REPORTS_SHARDS

struct fixture {
    struct fake_env fake;
    struct nk_health *health;
    struct gateway_router *router;
    struct health_monitor *monitor;
    struct reports reports;
};

static void open_with_shards(struct fixture *fixture, size_t node_count, uint32_t total_shards)
{
    const char *group = node_count == 1 ? "V" : "VL";
    fake_env_open(&fixture->fake);
    fixture->fake.config.cluster.total_shards = total_shards;
    fake_env_restart(&fixture->fake);
    fixture->health = fixture->fake.context.health;
    gateway_router_open("n1", total_shards, &fixture->router);
    health_monitor_open(&fixture->fake.context, &fixture->monitor);
    reports_init(&fixture->reports, node_count, 3, group, group);
    fixture->reports.registry.settings.total_shards = total_shards;
}

/* Sets up one node, or two nodes with n1 as the only voter. */
static void open_monitor(struct fixture *fixture, size_t node_count)
{
    open_with_shards(fixture, node_count, SHARDS);
}

static void publish(struct fixture *fixture, bool registered)
{
    nk_health_heartbeat(fixture->health);
    health_monitor_publish(fixture->monitor, registered, fixture->fake.now_us);
}

/* Advances the clock by a second and delivers the reports of the stores that are not silent. */
static void poll(struct fixture *fixture)
{
    const struct reports *reports = &fixture->reports;
    fake_env_advance(&fixture->fake, 1000);
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        struct nk_buf packed = {0};
        reports_pack(reports, i, fixture->fake.now_us, &packed);
        cr_assert(reports->stores[i].silent ||
                  health_monitor_add_report(fixture->monitor, reports->registry.stores[i].node_id,
                                            nk_buf_bytes(&packed), fixture->fake.now_us));
        nk_buf_deinit(&packed);
    }
    publish(fixture, true);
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

/* Marks every shardhost that has not failed as reachable, and assigns the leaders that gossip
 * reports. */
static void update_routes(struct fixture *fixture, const struct nk_cluster *cluster)
{
    struct gateway_router *router = fixture->router;
    gateway_router_update(router, cluster);
    for (uint32_t i = 0; i < gateway_router_node_count(router); i++) {
        gateway_router_clear_leaders(router, i);
        gateway_router_set_reachable(router, i,
                                     gateway_router_node(router, i)->state != NK_MEMBER_FAILED);
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        uint32_t leader = gateway_router_find(router, shard->leader_node);
        if (leader != GATEWAY_NODE_NONE) {
            gateway_router_set_leader(router, leader, shard->shard, shard->term);
        }
    }
    health_monitor_update_routes(fixture->monitor, cluster, fixture->router);
}

static void close_monitor(struct fixture *fixture)
{
    gateway_router_close(&fixture->router);
    health_monitor_close(&fixture->monitor);
    reports_deinit(&fixture->reports);
    fake_env_close(&fixture->fake);
}

static void expect(struct fixture *fixture, enum nk_health_status status,
                   const char *not_ready_reason, const char *where)
{
    const char *reason;
    cr_expect_eq(nk_health_status(fixture->health), status, "%s", where);
    cr_expect_eq(nk_health_ready(fixture->health, &reason), not_ready_reason[0] == '\0', "%s",
                 where);
    cr_expect_str_eq(reason, not_ready_reason, "%s", where);
}

static void expect_health(struct fixture *fixture, const char *part, bool present)
{
    struct nk_buf json = {0};
    publish(fixture, true);
    nk_health_json(fixture->health, &json);
    nk_buf_append_u8(&json, 0);
    cr_expect_eq(strstr((const char *)json.data, part) != NULL, present, "%s", json.data);
    nk_buf_deinit(&json);
}

Test(health_monitor, tracks_readiness_and_health)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    publish(&fixture, false);
    expect(&fixture, NK_UNHEALTHY, "no-shardhost", "at startup");
    struct nk_cluster *cluster = nodes_single(2);
    update_routes(&fixture, cluster);
    publish(&fixture, true);
    expect(&fixture, NK_DEGRADED, "", "reachable without a report");
    poll(&fixture);
    expect(&fixture, NK_HEALTHY, "", "reachable");
    publish(&fixture, false);
    expect(&fixture, NK_DEGRADED, "", "not registered with gossip");
    gateway_router_set_reachable(fixture.router, 0, false);
    health_monitor_update_routes(fixture.monitor, cluster, fixture.router);
    publish(&fixture, true);
    expect(&fixture, NK_UNHEALTHY, "no-shardhost", "unreachable");
    update_routes(&fixture, cluster);
    health_monitor_stop(fixture.monitor);
    publish(&fixture, true);
    expect(&fixture, NK_UNHEALTHY, "stopping", "stopping");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, reports_the_reason_for_degradation)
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
        struct fixture fixture;
        open_monitor(&fixture, 2);
        struct nk_cluster *cluster = two_nodes();
        nodes_put(cluster, "n2", 7, cases[i].gossip, NULL);
        nodes_shard(cluster, 1, cases[i].leaderless ? "" : "n1", "n1,n2");
        mark_written(cluster, 1);
        fixture.reports.stores[1] = cases[i].n2;
        fixture.reports.link_down[0][1] = cases[i].link_down;
        fixture.reports.leaders[1] = cases[i].leaderless ? -1 : 0;
        update_routes(&fixture, cluster);
        poll(&fixture);
        struct nk_health_row *row = nk_health_row(fixture.health, 1);
        cr_expect_eq(atomic_load(&row->status), (int)cases[i].row, "case %zu", i);
        cr_expect_eq(atomic_load(&row->raft_term), 3, "case %zu", i);
        cr_expect_eq(atomic_load(&row->is_leader), !cases[i].leaderless, "case %zu", i);
        expect(&fixture, i == 0 ? NK_HEALTHY : NK_DEGRADED, "", cases[i].reason);
        expect_health(&fixture, cases[i].reason, true);
        nk_cluster_free(&cluster);
        close_monitor(&fixture);
    }
}

Test(health_monitor, lost_frame_does_not_affect_the_health)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    update_routes(&fixture, cluster);
    poll(&fixture);
    uint32_t node = gateway_router_find(fixture.router, "n2");
    gateway_router_set_reachable(fixture.router, node, false);
    for (int resuming = 1; resuming >= 0; resuming--) {
        gateway_router_set_resuming(fixture.router, node, resuming);
        health_monitor_update_routes(fixture.monitor, cluster, fixture.router);
        publish(&fixture, true);
        expect(&fixture, resuming ? NK_HEALTHY : NK_DEGRADED, "", resuming ? "resuming" : "silent");
    }
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, is_not_ready_if_most_nodes_and_most_leaders_are_unreachable)
{
    static const struct {
        const char *name;
        size_t node_count;
        size_t reachable_count;
        uint32_t led_count;
        const char *not_ready_reason;
    } cases[] = {
        {"one node of three", 3, 1, 0, "isolated"},
        {"a learner without its voter", 2, 1, 0, "isolated"},
        {"a minority with one leader", 5, 2, 1, "isolated"},
        {"a minority with half of the leaders", 5, 2, SHARDS / 2, ""},
        {"one unavailable shard", 5, 3, SHARDS - 1, ""},
        {"elections in all shards", 3, 2, 0, ""},
        {"a single node without leaders", 1, 1, 0, ""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_monitor(&fixture, cases[i].node_count);
        struct nk_cluster *cluster = nodes_single(SHARDS);
        for (size_t at = 1; at < cases[i].node_count; at++) {
            bool silent = at >= cases[i].reachable_count;
            fixture.reports.stores[at].silent = silent;
            nodes_put(cluster, fixture.reports.registry.stores[at].node_id, 7,
                      silent ? NK_MEMBER_FAILED : NK_MEMBER_ALIVE, NULL);
        }
        for (uint32_t id = cases[i].led_count; id < SHARDS; id++) {
            nodes_shard(cluster, id, "", "n1");
            fixture.reports.leaders[id] = -1;
        }
        update_routes(&fixture, cluster);
        poll(&fixture);
        expect(&fixture, cases[i].led_count == 0 ? NK_UNHEALTHY : NK_DEGRADED,
               cases[i].not_ready_reason, cases[i].name);
        nk_cluster_free(&cluster);
        close_monitor(&fixture);
    }
}

Test(health_monitor, leaderless_cluster_is_unhealthy_but_ready)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, NULL);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    nodes_shard(cluster, 1, "", "n1,n2");
    update_routes(&fixture, cluster);
    publish(&fixture, true);
    expect(&fixture, NK_UNHEALTHY, "", "stale reads are still served");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, the_system_shard_and_unwritten_shards_count_but_are_not_listed)
{
    for (uint32_t shard = SHARDS - 1; shard <= SHARDS; shard++) {
        struct fixture fixture;
        open_monitor(&fixture, 1);
        struct nk_cluster *cluster = nodes_single(SHARDS - 1);
        struct nk_cluster_shard unwritten = {.shard = SHARDS - 1};
        nk_cluster_put_shard(cluster, &unwritten);
        fixture.reports.leaders[shard] = -1;
        update_routes(&fixture, cluster);
        poll(&fixture);
        expect_health(&fixture, "shards-unavailable", true);
        expect_health(&fixture, shard < SHARDS ? "unavailable\":[3]" : "unavailable\":[4]", true);
        cr_expect_eq(atomic_load(&nk_health_row(fixture.health, SHARDS - 1)->status),
                     NK_SHARD_UNUSED);
        fixture.reports.leaders[shard] = 0;
        poll(&fixture);
        expect(&fixture, NK_HEALTHY, "", "every shard has a leader");
        nk_cluster_free(&cluster);
        close_monitor(&fixture);
    }
}

Test(health_monitor, a_registered_node_that_gossip_does_not_list_is_reported_as_failed)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = nodes_single(SHARDS);
    fixture.reports.stores[1].silent = true;
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect_health(&fixture, "\"n2\",\"addr\":\"\",\"role\":\"failed\",\"reporting\":false", true);
    cr_expect_eq(fake_env_metric(&fixture.fake, "cluster_absent_nodes"), 1);
    cr_expect_eq(fake_env_metric(&fixture.fake, "cluster_shards{state=\"under_replicated\"}"),
                 SHARDS + 1);
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, a_failed_node_that_never_joined_does_not_degrade_the_cluster)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    struct nk_cluster *cluster = nodes_single(SHARDS);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect(&fixture, NK_HEALTHY, "", "n2 is not in the registry");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, the_loss_and_the_return_of_redundancy_are_each_logged_once)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    update_routes(&fixture, cluster);
    poll(&fixture);
    for (int failed = 1; failed >= 0; failed--) {
        fixture.reports.stores[1].detached = failed;
        for (int i = 0; i < 10; i++) {
            poll(&fixture);
        }
        cr_expect_str_eq(fixture.fake.log_message,
                         failed ? "redundancy lost" : "redundancy restored");
        cr_expect_eq(fixture.fake.log_counts[NK_LOG_WARN], 1);
        cr_expect_eq(fixture.fake.log_counts[NK_LOG_INFO], !failed);
    }
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, validates_reported_shard_positions)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);

    /* The second shard number is out of range. */
    uint32_t shards[] = {2, SHARDS};
    uint64_t committed[] = {17, 18};
    uint64_t applied[] = {15, 16};
    Norikv__Internal__V1__ReplicationReport report = NORIKV__INTERNAL__V1__REPLICATION_REPORT__INIT;
    report.store = 1;
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.report = &report;
    positions.shard = shards;
    positions.n_shard = 2;
    positions.commit_index = committed;
    positions.n_commit_index = 2;
    positions.last_applied = applied;
    uint8_t packed[64];
    for (size_t count = 0; count <= 2; count++) {
        positions.n_last_applied = count;
        size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
        cr_expect_eq(health_monitor_add_report(fixture.monitor, "n1", nk_bytes_of(packed, size), 0),
                     count == 2, "%zu", count);
    }
    cr_expect_eq(atomic_load(&nk_health_row(fixture.health, 2)->commit_index), 17);
    cr_expect_eq(atomic_load(&nk_health_row(fixture.health, 2)->last_applied), 15);
    cr_expect_not(health_monitor_add_report(fixture.monitor, "n1", nk_bytes_of_string("\xff"), 0));
    close_monitor(&fixture);
}

Test(health_monitor, shows_node_details_only_while_reachable)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    struct nk_cluster *cluster = nodes_single(2);
    update_routes(&fixture, cluster);
    Norikv__Internal__V1__ReplicationReport report = NORIKV__INTERNAL__V1__REPLICATION_REPORT__INIT;
    report.store = 1;
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.report = &report;
    report.conditions = NK_CONDITION(SHARD_QUARANTINED);
    positions.sync_us = 85000;
    positions.degraded_reason = (char *)"disk slow";
    uint8_t packed[64];
    size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
    cr_expect(health_monitor_add_report(fixture.monitor, "n1", nk_bytes_of(packed, size), 0));
    static const char expected[] = "\"sync_us\":85000,\"disk_free_bytes\":0,"
                                   "\"degraded_reason\":\"disk slow\"";
    expect_health(&fixture, expected, true);
    expect_health(&fixture, "\"conditions\":[\"shard-quarantined\"]", true);
    update_routes(&fixture, cluster);
    expect_health(&fixture, expected, true);
    gateway_router_set_reachable(fixture.router, gateway_router_find(fixture.router, "n1"), false);
    health_monitor_update_routes(fixture.monitor, cluster, fixture.router);
    expect_health(&fixture, expected, false);
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, a_disk_condition_degrades_the_cluster_until_no_shardhost_has_one)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    update_routes(&fixture, cluster);
    static const struct {
        uint32_t conditions[2];
        const char *json;
    } rounds[] = {
        {{NK_CONDITION(DISK_FULL), 0}, "\"reason\":\"disk-full\""},
        {{0, NK_CONDITION(DISK_FULL)}, "\"reason\":\"disk-full\""},
        {{NK_CONDITION(DISK_STALLED), 0}, "\"reason\":\"disk-stalled\""},
        {{0, NK_CONDITION(DISK_STALLED)}, "\"conditions\":[\"disk-stalled\"]"},
        {{0, 0}, "{\"health\":\"true\",\"status\":\"healthy\""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(rounds); i++) {
        fixture.reports.stores[0].conditions = rounds[i].conditions[0];
        fixture.reports.stores[1].conditions = rounds[i].conditions[1];
        poll(&fixture);
        expect_health(&fixture, rounds[i].json, true);
    }
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, reports_free_disk_space_and_the_total_lag_of_each_node)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    update_routes(&fixture, cluster);
    fixture.reports.stores[1] = (struct reports_store){.lag = 7, .disk_free_bytes = 4096};
    poll(&fixture);
    update_routes(&fixture, cluster);
    expect_health(&fixture, "\"disk_free_bytes\":4096,", true);
    expect_health(&fixture, "\"lag_entries\":0},{\"id\":\"n2\"", true);

    /* Each of the four data shards and the system shard lags by 7 entries. */
    expect_health(&fixture, "\"lag_entries\":35}]", true);

    /* A new leader does not know the position of a follower that is down. */
    fixture.reports.term++;
    fixture.reports.stores[1].lag = ++fixture.reports.last_index;
    poll(&fixture);
    expect_health(&fixture, "\"lag_entries\":40}]", true);
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, delays_evaluations_by_shard_count_but_at_most_two_seconds)
{
    static const struct {
        uint32_t shards;
        uint64_t interval_ms;
    } cases[] = {{1024, 128}, {16384, 2000}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_with_shards(&fixture, 1, cases[i].shards);
        struct nk_cluster *cluster = nodes_single(SHARDS);
        update_routes(&fixture, cluster);
        fake_env_advance(&fixture.fake, 2000);
        publish(&fixture, false);
        fake_env_advance(&fixture.fake, cases[i].interval_ms - 1);
        expect_health(&fixture, "no-gossip", true);
        fake_env_advance(&fixture.fake, 1);
        expect_health(&fixture, "no-gossip", false);
        nk_cluster_free(&cluster);
        close_monitor(&fixture);
    }
}

Test(health_monitor, reports_a_failed_node_without_waiting_for_the_next_evaluation)
{
    struct fixture fixture;
    open_with_shards(&fixture, 2, 1024);
    struct nk_cluster *cluster = two_nodes();
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect_health(&fixture, "node-down", false);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    update_routes(&fixture, cluster);
    expect_health(&fixture, "node-down", true);
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, reports_a_failed_node_at_once_even_if_another_node_recovers)
{
    struct fixture fixture;
    open_with_shards(&fixture, 2, 1024);
    struct nk_cluster *cluster = two_nodes();

    /* The failure of n3 does not degrade the cluster, because n3 is not in the registry. */
    nodes_put(cluster, "n3", 7, NK_MEMBER_FAILED, NULL);
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect_health(&fixture, "node-down", false);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    nodes_put(cluster, "n3", 7, NK_MEMBER_ALIVE, NULL);
    update_routes(&fixture, cluster);
    expect_health(&fixture, "node-down", true);
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

/* ---- Problems ---- */

static void open_healthy_pair(struct fixture *fixture)
{
    open_monitor(fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    update_routes(fixture, cluster);
    nk_cluster_free(&cluster);
    poll(fixture);
}

/* Checks the codes, nodes, shards and commands of all problems. The commands that depend on a
 * permanent loss are marked with "?". */
static void expect_problems(struct fixture *fixture, const Norikv__V1__Placement *placement,
                            const char *expected)
{
    const Norikv__V1__BackupStatus backup = NORIKV__V1__BACKUP_STATUS__INIT;
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    health_monitor_find_problems(fixture->monitor, placement, &backup, fixture->fake.now_us, &list);
    struct nk_buf text = {0};
    for (size_t i = 0; i < list.count; i++) {
        const Norikv__V1__Problem *problem = list.items[i];
        nk_buf_append_string(&text, protobuf_c_enum_descriptor_get_value(
                                        &norikv__v1__problem__code__descriptor, (int)problem->code)
                                        ->name);
        for (size_t k = 0; k < problem->n_nodes; k++) {
            nk_buf_printf(&text, " %s", problem->nodes[k]);
        }
        for (size_t k = 0; k < problem->n_shards; k++) {
            nk_buf_printf(&text, " %u", problem->shards[k]);
        }
        for (size_t k = 0; k < problem->n_remedies; k++) {
            const Norikv__V1__Remedy *remedy = problem->remedies[k];
            for (size_t word = 1; word < remedy->n_command; word++) {
                nk_buf_printf(&text, "%s %s",
                              word > 1               ? ""
                              : remedy->only_if_lost ? " ?"
                                                     : " $",
                              remedy->command[word]);
            }
        }
        nk_buf_append_u8(&text, '\n');
    }
    nk_buf_append_u8(&text, '\0');
    cr_expect_str_eq((const char *)text.data, expected);
    nk_buf_deinit(&text);
    nk_problem_list_deinit(&list);
}

static const Norikv__V1__Placement idle_placement = NORIKV__V1__PLACEMENT__INIT;

static void silence_store(struct fixture *fixture, size_t store)
{
    fixture->reports.stores[store].silent = true;
    for (size_t i = 0; i < 10; i++) {
        poll(fixture);
    }
}

Test(health_monitor, recommends_a_removal_while_the_cluster_has_a_quorum)
{
    struct fixture fixture;
    open_healthy_pair(&fixture);
    expect_problems(&fixture, &idle_placement, "");
    expect_problems(&fixture, NULL, "ADMIN_UNAVAILABLE\n");
    silence_store(&fixture, 1);
    expect_problems(&fixture, &idle_placement,
                    "NODE_DOWN n2 ? remove n2\nUNDER_REPLICATED 0 1 2 3 4 $ ok-to-stop NODE\n");
    close_monitor(&fixture);
}

/* The node that is down cannot be removed while the only other node is being decommissioned. */
Test(health_monitor, recommends_canceling_a_decommission_that_waits_for_a_down_node)
{
    struct fixture fixture;
    open_healthy_pair(&fixture);
    Norikv__V1__PlacementNode node = NORIKV__V1__PLACEMENT_NODE__INIT;
    node.node_id = (char *)"n1";
    node.decommissioning = true;
    Norikv__V1__BlockedCount blocked = NORIKV__V1__BLOCKED_COUNT__INIT;
    blocked.reason = (char *)"targets_down";
    blocked.count = 1;
    Norikv__V1__Placement placement = idle_placement;
    placement.nodes = &(Norikv__V1__PlacementNode *){&node};
    placement.blocked_counts = &(Norikv__V1__BlockedCount *){&blocked};
    placement.n_nodes = placement.n_blocked_counts = 1;
    expect_problems(&fixture, &placement, "BLOCKED_BY_DOWN_NODES n1 $ decommission n1 --cancel\n");
    close_monitor(&fixture);
}

Test(health_monitor, recommends_a_recovery_instead_after_the_loss_of_the_quorum)
{
    struct fixture fixture;
    open_healthy_pair(&fixture);
    struct nk_cluster *cluster = two_nodes();
    gateway_router_set_reachable(fixture.router, gateway_router_find(fixture.router, "n1"), false);
    health_monitor_update_routes(fixture.monitor, cluster, fixture.router);
    silence_store(&fixture, 0);
    expect_problems(&fixture, NULL,
                    "NO_LEADERS\nNODE_DOWN n1\nGATEWAY_ISOLATED\n"
                    "SHARDS_UNAVAILABLE n1 0 1 2 3 4 ? recover --lost n1\n"
                    "ADMIN_UNAVAILABLE\n");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, validates_the_problems_that_shardhosts_report)
{
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    (void)nk_problem_add(&list, (Norikv__V1__Problem__Code)9999, "");
    nk_problem_add_shard(&list, nk_problem_add(&list, NK_PROBLEM(REPLICAS_CORRUPT), ""), 2);
    nk_problem_add_shard(&list, nk_problem_add(&list, NK_PROBLEM(SHARD_QUARANTINED), ""),
                         SHARDS + 1);
    struct nk_buf packed = {0};
    nk_problem_list_pack(&list, &packed);
    struct fixture fixture;
    open_healthy_pair(&fixture);
    fixture.reports.stores[0].problems = fixture.reports.stores[1].problems = nk_buf_bytes(&packed);
    poll(&fixture);
    expect_problems(&fixture, &idle_placement,
                    "REPLICAS_CORRUPT n1 2\nREPLICAS_CORRUPT n2 2\nCODE_UNSPECIFIED n1 n2\n");
    close_monitor(&fixture);
    nk_buf_deinit(&packed);
    nk_problem_list_deinit(&list);
}

static void pack_problem(Norikv__V1__Problem__Code code, struct nk_buf *out)
{
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    nk_problem_add_shard(&list, nk_problem_add(&list, code, ""), 0);
    nk_problem_list_pack(&list, out);
    nk_problem_list_deinit(&list);
}

Test(health_monitor, derives_the_status_from_the_problems_that_shardhosts_report)
{
    static const struct {
        Norikv__V1__Problem__Code code;
        bool leaderless;
        const char *json;
    } cases[] = {
        {NK_PROBLEM(DATA_SET_ASIDE), false, "\"healthy\",\"reason\":\"\""},
        {NK_PROBLEM(REPLICAS_COMPARING), false, "\"degraded\",\"reason\":\"replicas-diverged\""},
        {NK_PROBLEM(REPLICAS_COMPARING), true, "\"unhealthy\",\"reason\":\"no-leaders\""},
        {NK_PROBLEM(SHARD_QUARANTINED), false, "\"degraded\",\"reason\":\"shard-quarantined\""},
        {NK_PROBLEM(SHARD_QUARANTINED), true, "\"degraded\",\"reason\":\"shard-quarantined\""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_monitor(&fixture, 1);
        struct nk_cluster *cluster = nodes_single(SHARDS);
        for (uint32_t id = 0; cases[i].leaderless && id < SHARDS; id++) {
            nodes_shard(cluster, id, "", "n1");
        }
        struct nk_buf packed = {0};
        pack_problem(cases[i].code, &packed);
        fixture.reports.stores[0].problems = nk_buf_bytes(&packed);
        update_routes(&fixture, cluster);
        poll(&fixture);
        expect_health(&fixture, cases[i].json, true);
        nk_buf_deinit(&packed);
        nk_cluster_free(&cluster);
        close_monitor(&fixture);
    }
}

Test(health_monitor, reports_a_problem_even_if_the_shards_of_the_report_cannot_be_renewed)
{
    struct fixture fixture;
    open_healthy_pair(&fixture);
    struct nk_buf problems = {0};
    pack_problem(NK_PROBLEM(REPLICAS_DIVERGED), &problems);
    Norikv__Internal__V1__ReplicationReport report = NORIKV__INTERNAL__V1__REPLICATION_REPORT__INIT;
    report.store = fixture.reports.registry.stores[1].store;
    report.shards_unchanged = true;
    report.problems = (ProtobufCBinaryData){problems.size, problems.data};
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.report = &report;
    uint8_t packed[64];
    size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
    cr_expect(health_monitor_add_report(fixture.monitor, "n2", nk_bytes_of(packed, size), 0));
    expect_health(&fixture, "\"reason\":\"replicas-diverged\"", true);
    nk_buf_deinit(&problems);
    close_monitor(&fixture);
}

Test(health_monitor, lists_and_publishes_a_failed_readiness_check_at_once)
{
    struct fixture fixture;
    open_healthy_pair(&fixture);
    health_monitor_set_port_healthy(fixture.monitor, false);
    expect_problems(&fixture, &idle_placement, "GATEWAY_NOT_READY\n");
    expect(&fixture, NK_UNHEALTHY, "grpc-port", "before the next tick");
    cr_expect_str_eq(nk_health_reason(fixture.health), "grpc-port");
    close_monitor(&fixture);
}

/* Returns whether a reason such as "node-down" spells a code such as NODE_DOWN. */
static bool spells_a_code(const char *reason)
{
    char name[64] = {0};
    for (size_t i = 0; reason[i] != '\0'; i++) {
        name[i] = (char)(reason[i] == '-' ? '_' : toupper(reason[i]));
    }
    return protobuf_c_enum_descriptor_get_value_by_name(&norikv__v1__problem__code__descriptor,
                                                        name) != NULL;
}

/* Expands every template, which also shows that each code has a row in the table. */
Test(health_monitor, has_advice_for_every_code)
{
    const ProtobufCEnumDescriptor *codes = &norikv__v1__problem__code__descriptor;
    for (size_t i = 0; i < 2 * (size_t)codes->n_values; i++) {
        const ProtobufCEnumValue *code = &codes->values[i / 2];
        struct nk_problem_list list;
        nk_problem_list_init(&list);
        Norikv__V1__Problem *problem =
            nk_problem_add(&list, (Norikv__V1__Problem__Code)code->value, "");
        for (uint32_t id = 0; i % 2 == 1 && id < SHARDS; id++) {
            nk_problem_add_node(&list, problem, "n1");
            nk_problem_add_shard(&list, problem, id);
        }
        advice_add(&list, SHARDS, false, 0);
        cr_expect_eq((int)problem->code, code->value, "%s has no advice", code->name);
        cr_expect(problem->severity == NK_SEVERITY(WARNING) ? problem->reason[0] == '\0'
                                                            : spells_a_code(problem->reason),
                  "%s has the reason %s", code->name, problem->reason);
        for (size_t k = 0; k < problem->n_remedies; k++) {
            cr_expect_eq(problem->remedies[k]->n_command > 0,
                         problem->remedies[k]->action == NORIKV__V1__REMEDY__ACTION__RUN_COMMAND,
                         "%s", code->name);
        }
        nk_problem_list_deinit(&list);
    }
}

/* Returns whether a remedy of a problem that affects n1 and all data shards contains `text`. */
static bool advises(Norikv__V1__Problem__Code code, bool has_outage, bool was_recovered,
                    const char *text)
{
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    Norikv__V1__Problem *problem = nk_problem_add(&list, code, "");
    nk_problem_add_node(&list, problem, "n1");
    for (uint32_t id = 0; id < SHARDS; id++) {
        nk_problem_add_shard(&list, problem, id);
    }
    if (has_outage) {
        (void)nk_problem_add(&list, NK_PROBLEM(SHARDS_UNAVAILABLE), "");
    }
    advice_add(&list, SHARDS, was_recovered, 0);
    bool found = false;
    for (size_t i = 0; i < problem->n_remedies; i++) {
        found |= strstr(problem->remedies[i]->description, text) != NULL;
    }
    nk_problem_list_deinit(&list);
    return found;
}

Test(health_monitor, recommends_no_other_gateway_in_an_outage)
{
    cr_expect(advises(NK_PROBLEM(GATEWAY_NOT_READY), false, false, "another gateway"));
    cr_expect_not(advises(NK_PROBLEM(GATEWAY_NOT_READY), true, false, "another gateway"));
    cr_expect(advises(NK_PROBLEM(GATEWAY_ISOLATED), true, false, "no gateway is ready"));
}

Test(health_monitor, recommends_a_replacement_only_while_the_cluster_has_a_quorum)
{
    cr_expect(advises(NK_PROBLEM(NODE_DOWN), false, false, "start a replacement"));
    cr_expect_not(advises(NK_PROBLEM(NODE_DOWN), true, false, "start a replacement"));
}

Test(health_monitor, does_not_treat_a_recovered_cluster_as_new)
{
    cr_expect(advises(NK_PROBLEM(AWAITING_RESTORE), false, false, "new cluster"));
    cr_expect_not(advises(NK_PROBLEM(AWAITING_RESTORE), false, true, "new cluster"));
}

Test(health_monitor, reports_the_certificates_of_all_gateways)
{
    struct fixture fixture;
    open_monitor(&fixture, 2);
    struct nk_cluster *cluster = two_nodes();
    nodes_put(cluster, "n2", 7, NK_MEMBER_ALIVE, "n2:7447");
    struct nk_cluster_member gateway = *nk_cluster_member(cluster, "n2", "gateway");
    uint64_t now_s = fixture.fake.wall_ms / NK_MS_PER_SEC;
    gateway.certificate_expires_s = now_s - 60;
    gateway.client_ca_expires_s = now_s + 60;
    cr_assert_eq(nk_cluster_put_member(cluster, &gateway), NK_OK);
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect_problems(&fixture, &idle_placement, "CERTIFICATE_EXPIRED n2\nCERTIFICATE_EXPIRING n2\n");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, a_broken_link_between_unlisted_nodes_degrades_the_status)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    reports_deinit(&fixture.reports);
    reports_init(&fixture.reports, 3, 3, "VVV", "VVV");

    /* Failed nodes that have never joined fill the list, so that it omits n2 and n3. */
    struct nk_cluster *cluster = nodes_single(SHARDS);
    for (size_t i = 1; i < NK_HEALTH_NODES_MAX; i++) {
        char node_id[16];
        (void)snprintf(node_id, sizeof node_id, "other%zu", i);
        nodes_put(cluster, node_id, 7, NK_MEMBER_FAILED, NULL);
    }
    update_routes(&fixture, cluster);
    poll(&fixture);
    expect_health(&fixture, "\"n2\"", false);
    cr_expect_str_eq(nk_health_reason(fixture.health), "");
    fixture.reports.link_down[1][2] = true;

    /* A list of this size is evaluated every two seconds. */
    poll(&fixture);
    poll(&fixture);
    cr_expect_str_eq(nk_health_reason(fixture.health), "link-down");
    nk_cluster_free(&cluster);
    close_monitor(&fixture);
}

Test(health_monitor, rejects_a_report_whose_problems_cannot_be_decoded)
{
    struct fixture fixture;
    open_monitor(&fixture, 1);
    fixture.reports.stores[0].problems = nk_bytes_of_string("\xff");
    struct nk_buf packed = {0};
    reports_pack(&fixture.reports, 0, fixture.fake.now_us, &packed);
    cr_expect_not(health_monitor_add_report(fixture.monitor, "n1", nk_buf_bytes(&packed),
                                            fixture.fake.now_us));
    nk_buf_deinit(&packed);
    close_monitor(&fixture);
}
