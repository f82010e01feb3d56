/* Checks that every write completes or fails under each combination of full disks, stalled disks
 * and broken links. */

#include <criterion/criterion.h>

#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_disk_pressure, .timeout = 400);

enum disk_fault {
    HEALTHY,
    /* Free space is below the reserve. */
    FULL,
    /* More than half of the reserve is used. */
    NEARLY_FULL,
    STALLED,
    DISK_FAULT_COUNT,
};

static const char *const names[DISK_FAULT_COUNT] = {"healthy", "full", "nearly full", "stalled"};

struct scenario {
    enum disk_fault disks[TEST_CLUSTER_HOSTS];

    /* The host whose two peers cannot reach each other, or TEST_CLUSTER_HOSTS if all links work. */
    size_t cut;
};

static void inject_faults(struct test_cluster *cluster, const struct scenario *scenario)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        enum disk_fault fault = scenario->disks[at];
        cluster->disk_stalled[at] = fault == STALLED;
        if (fault == FULL || fault == NEARLY_FULL) {
            test_cluster_limit_disk(cluster, at, fault == FULL ? 75 : 25);
        }
    }
    if (scenario->cut < TEST_CLUSTER_HOSTS) {
        size_t one = (scenario->cut + 1) % TEST_CLUSTER_HOSTS;
        size_t other = (scenario->cut + 2) % TEST_CLUSTER_HOSTS;
        cluster->cut[one][other] = cluster->cut[other][one] = true;
    }
}

/* Returns whether two connected hosts both have disks no worse than `worst`. */
static bool has_quorum(const struct scenario *scenario, enum disk_fault worst)
{
    for (size_t i = 0; i < TEST_CLUSTER_HOSTS; i++) {
        size_t one = (i + 1) % TEST_CLUSTER_HOSTS;
        size_t other = (i + 2) % TEST_CLUSTER_HOSTS;
        if (i != scenario->cut && scenario->disks[one] <= worst &&
            scenario->disks[other] <= worst) {
            return true;
        }
    }
    return false;
}

/* Returns the host that considers itself the leader, or TEST_CLUSTER_HOSTS. */
static size_t leader_of(const struct test_cluster *cluster)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        const struct host *host = cluster->hosts[at].role;
        if (host->by_shard[TEST_HOST_SHARD]->is_leader) {
            return at;
        }
    }
    return TEST_CLUSTER_HOSTS;
}

/* Sends a write with a five-second deadline and follows leader changes as a gateway does. Returns
 * NK_NOT_LEADER if there is no leader, or NK_TIMEOUT if no response arrives. */
static enum nk_err write_within_deadline(struct test_cluster *cluster, bool is_put)
{
    size_t target = TEST_CLUSTER_HOSTS;
    uint64_t id = 0;
    for (size_t ms = 0; ms < 5000; ms++) {
        size_t leader = leader_of(cluster);
        if (leader != TEST_CLUSTER_HOSTS && leader != target) {
            struct test_host *node = &cluster->hosts[leader];
            target = leader;
            id = is_put ? test_host_send_put(node, "a", "1") : test_host_send_delete(node, "a");
        }
        test_cluster_run(cluster, 1);
        if (target != TEST_CLUSTER_HOSTS && test_host_reply(&cluster->hosts[target], id) != NULL) {
            enum nk_err err = test_host_err(&cluster->hosts[target], id);
            if (err != NK_NOT_LEADER) {
                return err;
            }
            target = TEST_CLUSTER_HOSTS;
        }
    }
    return target == TEST_CLUSTER_HOSTS ? NK_NOT_LEADER : NK_TIMEOUT;
}

static void check_scenario(const struct scenario *scenario)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    inject_faults(&cluster, scenario);

    /* A stall is detected only after a write to the disk. */
    (void)write_within_deadline(&cluster, false);
    enum nk_err put = write_within_deadline(&cluster, true);
    enum nk_err deletion = write_within_deadline(&cluster, false);
    bool as_expected = put != NK_TIMEOUT && put != NK_INVALID &&
                       (deletion == NK_OK) == has_quorum(scenario, NEARLY_FULL) &&
                       deletion != NK_TIMEOUT && (put == NK_OK || !has_quorum(scenario, HEALTHY));
    cr_expect(as_expected, "disks: %s, %s, %s; cut %zu: put %s, delete %s",
              names[scenario->disks[0]], names[scenario->disks[1]], names[scenario->disks[2]],
              scenario->cut, nk_err_name(put), nk_err_name(deletion));
    test_cluster_close(&cluster);
}

Test(shardhost_disk_pressure, followers_that_wait_for_flushes_are_not_reported_as_full)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t at = 1; at < TEST_CLUSTER_HOSTS; at++) {
        struct disk *disk = &((struct host *)cluster.hosts[at].role)->disk;
        sim_fs_limit_space(cluster.hosts[at].fake.fs, 100 * NK_MIB);
        disk_set_usage(
            disk, &(struct disk_usage){.data_bytes = 100 * NK_MIB, .flush_bytes = 100 * NK_MIB});
        disk_measure_space(disk);

        /* Keep the result of that measurement. */
        cluster.disk_stalled[at] = true;
    }
    test_cluster_run(&cluster, 400);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_BUSY);
    cluster.disk_stalled[1] = cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_disk_pressure, one_full_disk_is_not_reported_while_another_follower_catches_up)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_kill(&cluster, 2);
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    for (size_t i = 0; i < 200; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "long", test_host_long_value()), NK_OK);
    }
    test_cluster_limit_disk(&cluster, 1, 75);
    cluster.drops_snapshots = true;
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 2000);
    enum nk_err err = test_cluster_put(&cluster, 0, "a", "1");
    cr_expect_eq(err, NK_BUSY, "%s", nk_err_name(err));
    cluster.drops_snapshots = false;
    test_cluster_run(&cluster, 10000);
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 1000), "a", "1"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_disk_pressure, writes_complete_under_all_disk_and_link_faults)
{
    for (size_t i = 0; i < (size_t)DISK_FAULT_COUNT * DISK_FAULT_COUNT * DISK_FAULT_COUNT; i++) {
        struct scenario scenario = {
            .disks = {i % DISK_FAULT_COUNT, i / DISK_FAULT_COUNT % DISK_FAULT_COUNT,
                      i / DISK_FAULT_COUNT / DISK_FAULT_COUNT},
        };
        if (scenario.disks[1] > scenario.disks[2]) {
            /* Skip the case, because it is symmetric to another one. */
            continue;
        }
        for (scenario.cut = 0; scenario.cut <= TEST_CLUSTER_HOSTS; scenario.cut++) {
            check_scenario(&scenario);
        }
    }
}

Test(shardhost_disk_pressure, puts_wait_for_a_leader_that_is_reclaiming_space)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct disk *disk = &((struct host *)cluster.hosts[0].role)->disk;
    sim_fs_limit_space(cluster.hosts[0].fake.fs, 100 * NK_MIB);
    disk_set_usage(disk, &(struct disk_usage){.pinned_bytes = 100 * NK_MIB});
    disk_measure_space(disk);
    uint64_t put = test_host_send_put(&cluster.hosts[0], "a", "1");
    test_cluster_run(&cluster, 20);
    cr_expect_null(test_host_reply(&cluster.hosts[0], put));
    disk_measure_space(disk);
    test_cluster_run(&cluster, 20);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    test_cluster_close(&cluster);
}
