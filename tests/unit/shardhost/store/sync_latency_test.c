/* Tests when a disk counts as slower than the disks of its peers. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/shardhost/store/sync_latency.h"

TestSuite(shardhost_sync_latency, .timeout = 10);

#define STEP_MS 100

struct fixture {
    struct sync_latency latency;
    uint64_t now_us;
};

struct workload {
    /* The duration of each sync, or 0 if the log is idle, and the time between syncs. */
    uint64_t sync_ms;
    uint64_t interval_ms;
    uint64_t bytes;

    /* The medians of the two peers, which are 0 for an idle peer. */
    uint64_t peers_ms[2];
};

/* Runs the workload, and returns whether the disk is then reported as slower. */
static bool run_workload(struct fixture *fixture, uint64_t duration_ms, struct workload workload)
{
    for (uint64_t ms = 0; ms < duration_ms; ms += STEP_MS) {
        fixture->now_us += STEP_MS * NK_US_PER_MS;
        if (workload.sync_ms != 0 && ms % nk_max_u64(workload.interval_ms, STEP_MS) == 0) {
            sync_latency_add(&fixture->latency, fixture->now_us, workload.sync_ms * NK_US_PER_MS,
                             workload.bytes);
        }
        uint64_t peers_us[2];
        size_t count = 0;
        for (size_t i = 0; i < 2 && workload.peers_ms[i] != 0; i++) {
            peers_us[count++] = workload.peers_ms[i] * NK_US_PER_MS;
        }
        sync_latency_compare(&fixture->latency, fixture->now_us, peers_us, count);
    }
    return condition_is_active(&fixture->latency.slower_than_peers);
}

Test(shardhost_sync_latency, reports_only_a_large_and_lasting_difference)
{
    static const struct {
        const char *name;
        struct workload workload;
        bool slower;
    } cases[] = {
        {"one slow disk", {50, .peers_ms = {1, 1}}, true},
        {"few writes", {50, .interval_ms = 2000, .peers_ms = {1, 1}}, true},
        {"a single slow sync", {500, .interval_ms = 20000, .peers_ms = {1, 1}}, false},
        {"equally slow disks", {50, .peers_ms = {50, 50}}, false},
        {"a slow majority", {50, .peers_ms = {50, 1}}, false},
        {"a small ratio", {50, .peers_ms = {20, 20}}, false},
        {"a small difference", {9, .peers_ms = {1, 1}}, false},
        {"idle peers", {.sync_ms = 50}, false},
        {"large syncs", {50, .bytes = 8 * NK_MIB, .peers_ms = {1, 1}}, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture = {0};
        cr_expect_not(run_workload(&fixture, 5000, cases[i].workload), "%s", cases[i].name);
        fixture = (struct fixture){0};
        cr_expect_eq(run_workload(&fixture, 10000, cases[i].workload), cases[i].slower, "%s",
                     cases[i].name);
    }
}

Test(shardhost_sync_latency, only_a_fast_sync_ends_the_condition)
{
    struct fixture fixture = {0};
    cr_assert(run_workload(&fixture, 10000, (struct workload){50, .peers_ms = {1, 1}}));
    cr_expect(run_workload(&fixture, 60000, (struct workload){0}));
    cr_expect_eq(fixture.latency.median_us, 0, "an idle host must not report a latency");
    cr_expect(run_workload(&fixture, STEP_MS, (struct workload){.sync_ms = 50}));
    cr_expect(run_workload(&fixture, 60000, (struct workload){0}));
    cr_expect_not(run_workload(&fixture, STEP_MS, (struct workload){.sync_ms = 1}));
}
