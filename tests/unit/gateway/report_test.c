/* What a gateway tells about its health. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/report.h"

#include "nodes.h"

TestSuite(gateway_report, .timeout = 10);

#define SHARDS 4

static uint64_t no_time(void *ctx)
{
    (void)ctx;
    return 0;
}

static const struct nk_clock_ops clock_ops = {no_time, no_time};

struct reporting {
    struct nk_health *health;
    struct gateway_router router;
    struct gateway_report report;
};

static void open_report(struct reporting *reporting)
{
    struct nk_clock clock = {&clock_ops, NULL};
    nk_health_open(&clock, "gateway", "n1", SHARDS, &reporting->health);
    nk_health_beat(reporting->health);
    gateway_router_init(&reporting->router, "n1", SHARDS);
    gateway_report_init(&reporting->report, reporting->health, "n1", SHARDS);
}

/* The shardhosts that have not failed are heard, and lead what gossip says. */
static void follow(struct reporting *reporting, const struct nk_cluster *cluster)
{
    struct gateway_router *router = &reporting->router;
    gateway_router_update(router, cluster);
    for (uint32_t i = 0; i < router->node_count; i++) {
        gateway_router_depose(router, i);
        gateway_router_hear(router, i, router->nodes[i].state != NK_MEMBER_FAILED);
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        uint32_t leader = gateway_router_find(router, shard->leader_node);
        if (leader != GATEWAY_NODE_NONE) {
            gateway_router_lead(router, leader, shard->shard, shard->term);
        }
    }
    gateway_report_follow(&reporting->report, cluster, &reporting->router);
}

static void close_report(struct reporting *reporting)
{
    gateway_router_deinit(&reporting->router);
    nk_health_close(&reporting->health);
}

static void expect(struct reporting *reporting, enum nk_health_status status, const char *missing,
                   const char *where)
{
    const char *reason;
    cr_expect_eq(nk_health_status(reporting->health), status, "%s", where);
    cr_expect_eq(nk_health_ready(reporting->health, &reason), missing[0] == '\0', "%s", where);
    cr_expect_str_eq(reason, missing, "%s", where);
}

Test(gateway_report, it_is_ready_when_a_shardhost_is_heard_and_healthy_when_nothing_is_missing)
{
    struct reporting reporting;
    open_report(&reporting);
    gateway_report_show(&reporting.report, false);
    expect(&reporting, NK_UNHEALTHY, "no-shardhost", "at the start");
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    gateway_report_show(&reporting.report, true);
    expect(&reporting, NK_HEALTHY, "", "heard");
    gateway_report_show(&reporting.report, false);
    expect(&reporting, NK_DEGRADED, "", "gossip is gone");
    gateway_router_hear(&reporting.router, 0, false);
    gateway_report_follow(&reporting.report, cluster, &reporting.router);
    gateway_report_show(&reporting.report, true);
    expect(&reporting, NK_UNHEALTHY, "no-shardhost", "silent");
    follow(&reporting, cluster);
    gateway_report_stop(&reporting.report);
    gateway_report_show(&reporting.report, true);
    expect(&reporting, NK_UNHEALTHY, "stopping", "stopping");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(gateway_report, a_cluster_that_is_not_whole_is_degraded)
{
    static const struct {
        enum nk_member_state n2;
        const char *leader;
        const char *replicas;
        enum nk_shard_health row;
        enum nk_health_status status;
    } cases[] = {
        {NK_MEMBER_ALIVE, "n1", "n1,n2", NK_SHARD_HEALTHY, NK_HEALTHY},
        {NK_MEMBER_SUSPECT, "n1", "n1,n2", NK_SHARD_DEGRADED, NK_DEGRADED},
        {NK_MEMBER_FAILED, "n1", "n1,n2", NK_SHARD_DEGRADED, NK_DEGRADED},
        {NK_MEMBER_FAILED, "n2", "n1,n2", NK_SHARD_UNAVAILABLE, NK_DEGRADED},
        {NK_MEMBER_ALIVE, "", "n1,n2", NK_SHARD_UNAVAILABLE, NK_DEGRADED},
        {NK_MEMBER_ALIVE, "n1", "n1,n9", NK_SHARD_DEGRADED, NK_DEGRADED}, /* not listed */
        {NK_MEMBER_SUSPECT, "n1", "n1", NK_SHARD_HEALTHY, NK_DEGRADED},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct reporting reporting;
        open_report(&reporting);
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, NULL);
        nodes_put(cluster, "n2", 7, cases[i].n2, NULL);
        nodes_shard(cluster, 1, cases[i].leader, cases[i].replicas);
        nodes_shard(cluster, 3, "n1", "n1");
        nodes_shard(cluster, SHARDS, "n1", "n1,n2");
        follow(&reporting, cluster);
        gateway_report_show(&reporting.report, true);
        struct nk_health_row *row = nk_health_row(reporting.health, 1);
        cr_expect_eq(atomic_load(&row->status), (int)cases[i].row, "case %zu", i);
        cr_expect_eq(atomic_load(&row->raft_term), 3, "case %zu", i);
        cr_expect_eq(atomic_load(&row->is_leader), strcmp(cases[i].leader, "n1") == 0, "case %zu",
                     i);
        cr_expect_eq(atomic_load(&nk_health_row(reporting.health, 2)->status), NK_SHARD_UNUSED);
        cr_expect_eq(nk_health_status(reporting.health), cases[i].status, "case %zu", i);
        nk_cluster_free(&cluster);
        close_report(&reporting);
    }
}

Test(gateway_report, a_cluster_without_any_leader_is_unhealthy_and_its_gateway_ready)
{
    struct reporting reporting;
    open_report(&reporting);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, NULL);
    nodes_put(cluster, "n2", 7, NK_MEMBER_FAILED, NULL);
    nodes_shard(cluster, 1, "", "n1,n2");
    follow(&reporting, cluster);
    gateway_report_show(&reporting.report, true);
    expect(&reporting, NK_UNHEALTHY, "", "stale reads go on");
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(gateway_report, a_cluster_is_degraded_while_its_system_shard_has_no_leader)
{
    struct reporting reporting;
    open_report(&reporting);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, NULL);
    nodes_put(cluster, "n2", 7, NK_MEMBER_ALIVE, NULL);
    const char *const leaders[] = {NULL, "", "n2"}; /* NULL: it has never had one */
    for (size_t i = 0; i < NK_COUNT_OF(leaders); i++) {
        if (leaders[i] != NULL) {
            nodes_shard(cluster, SHARDS, leaders[i], "n1,n2");
        }
        follow(&reporting, cluster);
        gateway_report_show(&reporting.report, true);
        cr_expect_eq(nk_health_status(reporting.health), i == 2 ? NK_HEALTHY : NK_DEGRADED);
    }
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(gateway_report, an_assigned_shard_is_unused_until_it_had_a_leader)
{
    struct reporting reporting;
    open_report(&reporting);
    struct nk_cluster *cluster = nodes_single(1);
    struct nk_cluster_shard assigned = {.shard = 2, .replica_nodes = {"n1"}, .replica_count = 1};
    nk_cluster_put_shard(cluster, &assigned);
    follow(&reporting, cluster);
    struct nk_health_row *row = nk_health_row(reporting.health, 2);
    cr_expect_eq(atomic_load(&row->status), NK_SHARD_UNUSED);
    gateway_router_lead(&reporting.router, 0, 2, 1); /* before gossip knows */
    gateway_report_follow(&reporting.report, cluster, &reporting.router);
    cr_expect_eq(atomic_load(&row->status), NK_SHARD_HEALTHY);
    cr_expect(atomic_load(&row->is_leader));
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

Test(gateway_report, positions_come_from_shardhosts_and_are_not_trusted)
{
    struct reporting reporting;
    open_report(&reporting);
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
        cr_expect_eq(gateway_report_positions(&reporting.report, "n1", nk_bytes_of(packed, size)),
                     count == 2, "%zu", count);
    }
    cr_expect_eq(atomic_load(&nk_health_row(reporting.health, 2)->commit_index), 17);
    cr_expect_eq(atomic_load(&nk_health_row(reporting.health, 2)->last_applied), 15);
    cr_expect_not(gateway_report_positions(&reporting.report, "n1", nk_bytes_of_string("\xff")));
    close_report(&reporting);
}

static void expect_health(struct reporting *reporting, const char *part, bool there)
{
    struct nk_buf json = {0};
    gateway_report_show(&reporting->report, true);
    nk_health_json(reporting->health, &json);
    nk_buf_append_u8(&json, 0);
    cr_expect_eq(strstr((const char *)json.data, part) != NULL, there, "%s", json.data);
    nk_buf_deinit(&json);
}

Test(gateway_report, health_has_what_a_shardhost_says_of_itself_while_it_is_heard)
{
    struct reporting reporting;
    open_report(&reporting);
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.sync_us = 85000;
    positions.trouble = (char *)"disk slow";
    positions.damaged = (char *)"1, 7";
    uint8_t packed[64];
    size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
    cr_expect(gateway_report_positions(&reporting.report, "n1", nk_bytes_of(packed, size)));
    static const char said[] = "\"sync_us\":85000,\"trouble\":\"disk slow\",\"damaged\":\"1, 7\"";
    expect_health(&reporting, said, true);
    expect_health(&reporting, "\"reason\":\"shard-quarantined\"", true);
    follow(&reporting, cluster);
    expect_health(&reporting, said, true);
    gateway_router_hear(&reporting.router, gateway_router_find(&reporting.router, "n1"), false);
    gateway_report_follow(&reporting.report, cluster, &reporting.router);
    expect_health(&reporting, said, false);
    nk_cluster_free(&cluster);
    close_report(&reporting);
}

/* Of two shardhosts one has a full disk, or one that hangs, whichever answers first. */
Test(gateway_report, a_disk_in_trouble_is_a_degradation_until_no_shardhost_has_one)
{
    struct reporting reporting;
    open_report(&reporting);
    struct nk_cluster *cluster = nodes_single(2);
    follow(&reporting, cluster);
    static const struct {
        bool full[2];
        bool stalled[2];
        const char *reason; /* "": healthy */
    } rounds[] = {{{false, false}, {false, false}, ""},
                  {{true, false}, {false, false}, "disk-full"},
                  {{false, true}, {false, false}, "disk-full"},
                  {{false, false}, {true, false}, "disk-stalled"},
                  {{false, false}, {false, true}, "disk-stalled"},
                  {{false, false}, {false, false}, "disk-stalled"}, /* an answer may be missing */
                  {{false, false}, {false, false}, ""}};
    for (size_t i = 0; i < NK_COUNT_OF(rounds); i++) {
        gateway_report_ask(&reporting.report);
        for (size_t k = 0; k < 2; k++) {
            Norikv__Internal__V1__ShardPositions positions =
                NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
            positions.disk_full = rounds[i].full[k];
            positions.disk_stalled = rounds[i].stalled[k];
            uint8_t packed[8];
            size_t size = norikv__internal__v1__shard_positions__pack(&positions, packed);
            cr_expect(gateway_report_positions(&reporting.report, "n1", nk_bytes_of(packed, size)));
        }
        gateway_report_show(&reporting.report, true);
        bool healthy = rounds[i].reason[0] == '\0';
        cr_expect_eq(nk_health_status(reporting.health), healthy ? NK_HEALTHY : NK_DEGRADED);
        struct nk_buf json = {0};
        nk_health_json(reporting.health, &json);
        nk_buf_append_u8(&json, '\0');
        cr_expect_not_null(strstr((const char *)json.data, rounds[i].reason), "round %zu", i);
        nk_buf_deinit(&json);
    }
    nk_cluster_free(&cluster);
    close_report(&reporting);
}
