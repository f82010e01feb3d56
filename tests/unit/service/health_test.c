/* Tests the health state of a process. */

#include <criterion/criterion.h>
#include <signal.h>

#include "common/base/units.h"
#include "common/service/health.h"

TestSuite(service_health, .timeout = 10);

static uint64_t mono_us(void *ctx)
{
    return *(const uint64_t *)ctx;
}

static uint64_t wall_ms(void *)
{
    return 0;
}

static const struct nk_clock_ops clock_ops = {mono_us, wall_ms};

static struct nk_health *open_health(uint64_t *now_us, const char *role)
{
    struct nk_clock clock = {&clock_ops, now_us};
    struct nk_health *health;
    nk_health_open(&clock, role, "n1", 4, &health);
    return health;
}

Test(service_health, starts_live_but_not_ready_or_healthy)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "shardhost");
    const char *reason = NULL;
    cr_expect(nk_health_live(health, &reason));
    cr_expect_str_eq(reason, "");
    cr_expect(!nk_health_ready(health, &reason));
    cr_expect_str_eq(reason, "starting");
    cr_expect_eq(nk_health_status(health), NK_UNHEALTHY);
    cr_expect(!nk_health_quick(health));

    /* A long recovery does not count as a stall. */
    now_us = 3600 * NK_US_PER_SEC;
    cr_expect(nk_health_live(health, &reason));
    nk_health_close(&health);
    cr_expect_null(health);
    nk_health_close(&health);
    nk_health_close(NULL);
}

Test(service_health, missed_heartbeats_override_the_status)
{
    static const struct {
        uint64_t later_us;
        bool stalled;
    } cases[] = {
        {0, false},
        {5 * NK_US_PER_SEC, false},
        {5 * NK_US_PER_SEC + 1, true},
        {3600 * NK_US_PER_SEC, true},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        uint64_t now_us = NK_US_PER_SEC;
        struct nk_health *health = open_health(&now_us, "shardhost");
        nk_health_heartbeat(health);
        nk_health_set(health, NK_HEALTHY, "");
        nk_health_set_ready(health, true, "");
        now_us += cases[i].later_us;
        const char *reason;
        bool responsive = !cases[i].stalled;
        cr_expect_eq(nk_health_live(health, &reason), responsive, "case %zu", i);
        cr_expect_str_eq(reason, responsive ? "" : "loop-stalled", "case %zu", i);
        cr_expect_eq(nk_health_ready(health, &reason), responsive, "case %zu", i);
        cr_expect_str_eq(reason, responsive ? "" : "loop-stalled", "case %zu", i);
        cr_expect_eq(nk_health_quick(health), responsive, "case %zu", i);
        cr_expect_eq(nk_health_status(health), responsive ? NK_HEALTHY : NK_UNHEALTHY, "case %zu",
                     i);
        nk_health_heartbeat(health);
        cr_expect(nk_health_live(health, &reason), "case %zu", i);
        nk_health_close(&health);
    }
}

/* A heartbeat recorded on another CPU may be later than the reader's clock. */
Test(service_health, future_heartbeat_is_not_a_stall)
{
    uint64_t now_us = 100 * NK_US_PER_SEC;
    struct nk_health *health = open_health(&now_us, "shardhost");
    nk_health_heartbeat(health);
    now_us = 0;
    const char *reason;
    cr_expect(nk_health_live(health, &reason));
    cr_expect(nk_health_quick(health));
    nk_health_close(&health);
}

Test(service_health, gateway_quick_check_follows_shard_0)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "gateway");
    nk_health_heartbeat(health);
    cr_expect(!nk_health_quick(health));
    nk_health_set_shard0(health, true);
    cr_expect(nk_health_quick(health));
    nk_health_set_shard0(health, false);
    cr_expect(!nk_health_quick(health));
    nk_health_close(&health);
}

Test(service_health, leaving_overrides_readiness)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "gateway");
    nk_health_heartbeat(health);
    nk_health_leave(health);
    nk_health_set_ready(health, true, "");
    const char *reason = NULL;
    cr_expect(!nk_health_ready(health, &reason));
    cr_expect_str_eq(reason, "stopping");
    nk_health_close(&health);
}

Test(service_health, readiness_reports_the_failing_check)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "gateway");
    nk_health_heartbeat(health);
    nk_health_set_ready(health, false, "no-shardhost");
    const char *reason;
    cr_expect(!nk_health_ready(health, &reason));
    cr_expect_str_eq(reason, "no-shardhost");
    nk_health_set_ready(health, true, "");
    cr_expect(nk_health_ready(health, &reason));
    cr_expect_str_eq(reason, "");
    nk_health_close(&health);
}

static void expect_json(struct nk_health *health, const char *text)
{
    struct nk_buf out = {0};
    nk_health_json(health, &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_bytes_of_string(text)), "%.*s", (int)out.size,
              (const char *)out.data);
    nk_buf_deinit(&out);
}

Test(service_health, json_includes_all_fields)
{
    uint64_t now_us = 7 * NK_US_PER_SEC;
    struct nk_health *health = open_health(&now_us, "gateway");
    nk_health_heartbeat(health);
    expect_json(health, "{\"health\":\"false\","
                        "\"status\":\"unhealthy\",\"reason\":\"starting\",\"role\":\"gateway\","
                        "\"node_id\":\"n1\",\"uptime_seconds\":0,\"total_shards\":4,"
                        "\"active_shards\":0,\"nodes\":[],\"shards\":[]}\n");
    static const enum nk_shard_health statuses[] = {NK_SHARD_HEALTHY, NK_SHARD_UNUSED,
                                                    NK_SHARD_DEGRADED, NK_SHARD_UNAVAILABLE};
    for (uint32_t i = 0; i < NK_COUNT_OF(statuses); i++) {
        struct nk_health_row *row = nk_health_row(health, i);
        atomic_store(&row->status, (int)statuses[i]);
        atomic_store(&row->is_leader, i == 2);
        atomic_store(&row->raft_term, 10 + i);
        atomic_store(&row->commit_index, 20 + i);
        atomic_store(&row->last_applied, 30 + i);
    }
    struct nk_health_node nodes[] = {
        {.id = "n1", .addr = "g1:7447", .role = "leader"},
        {.id = "n2",
         .role = "follower",
         .has_details = true,
         .sync_us = 9000,
         .degraded_reason = "disk slow"},
    };
    nk_health_set_nodes(health, nodes, NK_COUNT_OF(nodes));
    nk_health_set(health, NK_DEGRADED, "no-gossip");
    now_us += 65 * NK_US_PER_SEC - 1;
    nk_health_heartbeat(health);
    expect_json(health,
                "{\"health\":\"true\","
                "\"status\":\"degraded\",\"reason\":\"no-gossip\",\"role\":\"gateway\","
                "\"node_id\":\"n1\",\"uptime_seconds\":64,\"total_shards\":4,\"active_shards\":3,"
                "\"keys_estimated\":0,\"data_bytes\":0,"
                "\"nodes\":[{\"id\":\"n1\",\"addr\":\"g1:7447\",\"role\":\"leader\"},"
                "{\"id\":\"n2\",\"addr\":\"\",\"role\":\"follower\",\"sync_us\":9000,"
                "\"disk_free_bytes\":0,"
                "\"degraded_reason\":\"disk slow\",\"conditions\":[]}],"
                "\"shards\":[{\"id\":0,\"status\":\"healthy\",\"is_leader\":false,\"raft_term\":10,"
                "\"commit_index\":20,\"last_applied\":30,\"data_bytes\":0},"
                "{\"id\":2,\"status\":\"degraded\",\"is_leader\":true,\"raft_term\":12,"
                "\"commit_index\":22,\"last_applied\":32,\"data_bytes\":0},"
                "{\"id\":3,\"status\":\"unavailable\",\"is_leader\":false,\"raft_term\":13,"
                "\"commit_index\":23,\"last_applied\":33,\"data_bytes\":0}]}\n");
    nk_health_close(&health);
}

Test(service_health, json_reports_a_stalled_loop)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "shardhost");
    nk_health_heartbeat(health);
    nk_health_set(health, NK_HEALTHY, "");
    now_us = 10 * NK_US_PER_SEC;
    expect_json(health, "{\"health\":\"false\","
                        "\"status\":\"unhealthy\",\"reason\":\"loop-stalled\","
                        "\"role\":\"shardhost\",\"node_id\":\"n1\",\"uptime_seconds\":10,"
                        "\"total_shards\":4,\"active_shards\":0,\"nodes\":[],\"shards\":[]}\n");
    nk_health_close(&health);
}

Test(service_health, aborts_on_an_out_of_range_shard, .signal = SIGABRT)
{
    uint64_t now_us = 0;
    struct nk_health *health = open_health(&now_us, "gateway");
    (void)nk_health_row(health, 4);
}
