/* Tests the catch-up of a follower that needs entries which are no longer cached, under write
 * load. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/catchup/log_sender.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_catchup, .timeout = 60);

#define COLD_KEYS    600
#define HOT_KEYS     30
#define VALUE_BYTES  4000

/* The value of raft.entry_cache_bytes. */
#define LOG_BYTES    (600 * NK_KIB)
#define OTHER_SHARDS 12

static struct raft_status status_of(const struct test_cluster *cluster, size_t at)
{
    const struct host *host = cluster->hosts[at].role;
    struct raft_status status;
    raft_get_status(host->by_shard[TEST_HOST_SHARD]->raft, host_now_us(host) / NK_US_PER_MS,
                    &status);
    return status;
}

/* Creates additional shards, led by the first host, that compete for the entry cache on all
 * hosts. The other hosts are drained, so that the first host remains the leader. */
static void fill_other_shards(struct test_cluster *cluster, size_t puts)
{
    struct raft_configuration first = {.count = TEST_CLUSTER_HOSTS};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        first.members[at] = (struct raft_member){at + 1, 100 + at, RAFT_VOTER, RAFT_VOTER};
    }
    evacuation_set_draining(cluster->hosts[1].role, true);
    evacuation_set_draining(cluster->hosts[2].role, true);
    for (uint32_t id = 4; id < 4 + OTHER_SHARDS; id++) {
        struct replica *replica;
        cr_assert_eq(lifecycle_create_replica(cluster->hosts[0].role, id, 1, &first, &replica),
                     NK_OK);
        replica_campaign(replica);
    }
    test_cluster_run(cluster, 200);
    for (uint32_t id = 4; id < 4 + OTHER_SHARDS; id++) {
        cluster->hosts[0].shard = id;
        for (size_t i = 0; i < puts; i++) {
            cr_assert_eq(test_cluster_put(cluster, 0, "other", test_host_long_value()), NK_OK);
        }
    }
    cluster->hosts[0].shard = TEST_HOST_SHARD;
}

/* Starts the third host and drains it again, because a restart cancels a drain. */
static void start_follower(struct test_cluster *cluster)
{
    test_cluster_start(cluster, 2);
    evacuation_set_draining(cluster->hosts[2].role, true);
}

/* Returns an incompressible value. */
static const char *random_value(void)
{
    static struct nk_prng prng = {{1, 2, 3, 4}};
    static char value[VALUE_BYTES];
    for (size_t i = 0; i < sizeof value - 1; i++) {
        value[i] = (char)nk_prng_between(&prng, '0', '0' + 63);
    }
    return value;
}

/* Overwrites one key per millisecond without waiting for the responses. */
static void write_for(struct test_cluster *cluster, const char *name, size_t key_count,
                      uint64_t span_ms)
{
    static size_t written;
    char key[24];
    for (uint64_t ms = 0; ms < span_ms; ms++) {
        (void)snprintf(key, sizeof key, "%s%zu", name, written++ % key_count);
        (void)test_host_send_put(&cluster->hosts[0], key, random_value());
        test_cluster_run(cluster, 1);
    }
}

static uint64_t snapshot_received_bytes(struct test_cluster *cluster)
{
    struct host *host = cluster->hosts[2].role;
    return nk_counter_get(&host->metrics.snapshot_received_bytes);
}

static void open_with_cold_keys(struct test_cluster *cluster, uint64_t retained_log_bytes)
{
    test_cluster_open_retaining(cluster, retained_log_bytes);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].fake.config.raft.entry_cache_bytes = LOG_BYTES;
        cluster->hosts[at].fake.config.raft.snapshot_chunk_bytes = 16 * NK_KIB;
    }
    fill_other_shards(cluster, 10);
    test_cluster_kill(cluster, 2);
    write_for(cluster, "cold", COLD_KEYS, COLD_KEYS);
}

/* Checks that the third host has the value that the first host returns at the given consistency
 * level. The length distinguishes a value from a missing key or the name of an error. */
static void expect_cold_key_on_follower(struct test_cluster *cluster, const char *consistency)
{
    const char *value = test_cluster_get(cluster, 0, "cold0", consistency);
    cr_expect_eq(strlen(value), VALUE_BYTES - 1, "%s", value);
    cr_expect_str_eq(test_cluster_get(cluster, 2, "cold0", "stale_ok"), value);
}

/* More data is written during a full snapshot transfer than the entry cache holds. The follower can
 * therefore catch up only if later snapshots copy just the tables that have changed. */
Test(shardhost_catchup, follower_catches_up_under_write_load)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, 0);
    write_for(&cluster, "hot", HOT_KEYS, 1000);
    start_follower(&cluster);
    uint64_t lag = UINT64_MAX;
    for (size_t i = 0; i < 30 && lag > 20; i++) {
        write_for(&cluster, "hot", HOT_KEYS, 100);
        lag = status_of(&cluster, 0).commit - status_of(&cluster, 2).applied;
        const struct host *leader = cluster.hosts[0].role;
        cr_expect_leq(leader->totals.retained_bytes, LOG_BYTES + 10 * VALUE_BYTES);
    }
    cr_expect_leq(lag, 20, "%llu", (unsigned long long)lag);
    expect_cold_key_on_follower(&cluster, "");
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, snapshot_fetch_resumes_after_a_crash)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, 0);
    start_follower(&cluster);
    uint64_t fetched = 0;
    size_t kills = 0;
    while (kills < 20 && status_of(&cluster, 2).applied == 0) {
        test_cluster_run(&cluster, 250);
        fetched += snapshot_received_bytes(&cluster);
        test_cluster_kill(&cluster, 2);
        start_follower(&cluster);
        kills++;
    }
    test_cluster_run(&cluster, 1000);
    cr_expect_geq(kills, 3);
    cr_expect_leq(fetched, COLD_KEYS * VALUE_BYTES * 5 / 4);
    expect_cold_key_on_follower(&cluster, "");
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, leader_balancing_does_not_restart_a_snapshot_fetch)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, 0);
    start_follower(&cluster);
    for (size_t ms = 0; ms < 10000 && snapshot_received_bytes(&cluster) == 0; ms++) {
        test_cluster_run(&cluster, 1);
    }
    cr_assert_gt(snapshot_received_bytes(&cluster), 0);

    /* The second host becomes eligible to lead while the fetch is unfinished. */
    cluster.drops_snapshots = true;
    raft_term term = status_of(&cluster, 0).term;
    evacuation_set_draining(cluster.hosts[1].role, false);
    test_cluster_run(&cluster, 15000);
    const struct host *second = cluster.hosts[1].role;
    cr_expect_eq(second->totals.leader_count, OTHER_SHARDS / 2);
    cr_expect_eq(status_of(&cluster, 0).term, term);

    cluster.drops_snapshots = false;
    test_cluster_run(&cluster, 15000);
    expect_cold_key_on_follower(&cluster, "");
    test_cluster_close(&cluster);
}

/* Fails each disk operation of the installation in turn. */
Test(shardhost_catchup, snapshot_installation_survives_an_io_error)
{
    bool failed = true;
    for (uint64_t operation = 1; failed; operation++) {
        struct test_cluster cluster;
        test_cluster_open(&cluster);
        cluster.hosts[0].fake.config.raft.entry_cache_bytes = VALUE_BYTES;
        test_cluster_kill(&cluster, 2);
        write_for(&cluster, "cold", 1, 20);
        test_cluster_run(&cluster, 2000);
        start_follower(&cluster);
        const struct host *host = cluster.hosts[2].role;
        const struct replica *replica = host->by_shard[TEST_HOST_SHARD];

        /* Run the follower's jobs between its ticks, in order to stop before the installation. */
        cluster.disk_stalled[2] = true;
        for (size_t ms = 0; !replica->installer.installing; ms++) {
            cr_assert_lt(ms, 5000, "the follower did not install a snapshot");
            (void)fake_env_run_jobs(&cluster.hosts[2].fake);
            test_cluster_run(&cluster, 1);
        }
        cluster.disk_stalled[2] = false;
        struct sim_fs *fs = cluster.hosts[2].fake.fs;
        sim_fs_fail_at(fs, operation, NK_IO);
        while (replica->installer.installing && sim_fs_io_faults(fs) == 0) {
            test_cluster_run(&cluster, 1);
        }
        sim_fs_fail_at(fs, 0, NK_IO);
        failed = sim_fs_io_faults(fs) > 0 && status_of(&cluster, 2).applied < 20;
        cr_assert(failed || operation > 1);
        for (size_t ms = 0; status_of(&cluster, 2).applied < status_of(&cluster, 0).commit; ms++) {
            cr_assert_lt(ms, 10000, "stuck after operation %u failed", (unsigned)operation);
            test_cluster_run(&cluster, 1);
        }
        expect_cold_key_on_follower(&cluster, "");
        test_cluster_close(&cluster);
    }
}

/* ---- Catch-up from the log ---- */

static uint64_t catchup_sent_bytes(const struct test_cluster *cluster)
{
    uint64_t bytes = 0;
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        struct host *host = cluster->hosts[at].role;
        bytes += cluster->running[at] ? nk_counter_get(&host->metrics.catchup_sent_bytes) : 0;
    }
    return bytes;
}

static void expect_caught_up(struct test_cluster *cluster)
{
    for (size_t ms = 0; ms < 5000 && status_of(cluster, 2).applied < status_of(cluster, 0).commit;
         ms++) {
        test_cluster_run(cluster, 1);
    }
    cr_expect_eq(status_of(cluster, 2).applied, status_of(cluster, 0).commit);
    expect_cold_key_on_follower(cluster, "stale_ok");
    cr_expect_eq(snapshot_received_bytes(cluster), 0);
}

Test(shardhost_catchup, sends_evicted_entries_from_the_log_once)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, NK_GIB);
    cluster.hosts[0].fake.us_per_clock_read = 2;
    start_follower(&cluster);
    write_for(&cluster, "hot", HOT_KEYS, 300);
    expect_caught_up(&cluster);
    uint64_t missed = (uint64_t)COLD_KEYS * VALUE_BYTES;
    uint64_t concurrent = (uint64_t)300 * VALUE_BYTES;
    cr_expect_geq(catchup_sent_bytes(&cluster), missed - 2 * LOG_BYTES);
    cr_expect_leq(catchup_sent_bytes(&cluster), (missed + concurrent) * 5 / 4);
    struct host *leader = cluster.hosts[0].role;
    uint64_t read = nk_counter_get(&leader->metrics.catchup_read_bytes);
    cr_expect_leq(read, raftlog_bytes(leader->log) * 5 / 4);
    test_cluster_close(&cluster);
}

/* After the restarts, the entries exist only in the log on disk. */
Test(shardhost_catchup, catches_up_from_the_log_after_a_leader_restart)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, NK_GIB);
    for (size_t at = 0; at < 2; at++) {
        test_cluster_kill(&cluster, at);
        test_cluster_start(&cluster, at);
        (void)test_cluster_leader(&cluster, 3000);
    }
    start_follower(&cluster);
    expect_caught_up(&cluster);
    test_cluster_close(&cluster);
}

static void wait_for_leader(struct test_cluster *cluster, size_t at)
{
    for (size_t ms = 0; status_of(cluster, at).role != RAFT_ROLE_LEADER; ms++) {
        cr_assert_lt(ms, 5000, "host %zu did not become the leader", at);
        test_cluster_run(cluster, 1);
    }
    test_cluster_run(cluster, 50);
}

/* The leader's log contains overwritten entries at the indexes that the follower needs first. */
Test(shardhost_catchup, catches_up_across_overwritten_entries)
{
    struct test_cluster cluster;
    test_cluster_open_retaining(&cluster, NK_GIB);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.raft.entry_cache_bytes = LOG_BYTES;
    }
    cr_assert_eq(test_cluster_put(&cluster, 0, "first", "1"), NK_OK);
    evacuation_set_draining(cluster.hosts[2].role, true);
    test_cluster_isolate(&cluster, 0, true);
    write_for(&cluster, "overwritten", 20, 20);
    wait_for_leader(&cluster, 1);
    test_cluster_kill(&cluster, 2);
    test_cluster_isolate(&cluster, 0, false);
    test_cluster_run(&cluster, 500);
    evacuation_set_draining(cluster.hosts[1].role, true);
    wait_for_leader(&cluster, 0);
    write_for(&cluster, "cold", COLD_KEYS, COLD_KEYS);

    start_follower(&cluster);
    expect_caught_up(&cluster);
    cr_expect_gt(catchup_sent_bytes(&cluster), 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "overwritten5", "stale_ok"), "");
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, catch_up_resumes_after_a_follower_disk_stall)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, NK_GIB);
    start_follower(&cluster);
    test_cluster_run(&cluster, 250);
    cluster.disk_stalled[2] = true;
    test_cluster_run(&cluster, 8000);
    cluster.disk_stalled[2] = false;
    expect_caught_up(&cluster);
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, releases_retained_log_when_all_members_return)
{
    struct test_cluster cluster;
    open_with_cold_keys(&cluster, NK_GIB);
    test_cluster_run(&cluster, 3000);
    struct host *host = cluster.hosts[0].role;
    size_t segments;
    cr_expect_geq(nk_gauge_get(&raftlog_stats(host->log)->segments), 1);
    start_follower(&cluster);
    test_cluster_run(&cluster, 70000);
    cr_expect_eq(raftlog_retained(host->log, &segments), 0);
    test_cluster_close(&cluster);
}

/* ---- Retained copies ---- */

/* Makes the third host install a snapshot, and returns its replica. */
static struct replica *open_with_retained_copy(struct test_cluster *cluster)
{
    open_with_cold_keys(cluster, 0);
    start_follower(cluster);
    while (status_of(cluster, 2).applied < status_of(cluster, 0).commit) {
        test_cluster_run(cluster, 10);
    }
    const struct host *host = cluster->hosts[2].role;
    cr_assert_not_null(host->by_shard[TEST_HOST_SHARD]->installer.fetch);
    return host->by_shard[TEST_HOST_SHARD];
}

Test(shardhost_catchup, idle_host_deletes_an_expired_copy)
{
    struct test_cluster cluster;
    const struct replica *replica = open_with_retained_copy(&cluster);
    fake_env_advance(&cluster.hosts[2].fake, 60000);
    test_cluster_run(&cluster, 10);
    cr_expect_null(replica->installer.fetch);
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, retained_copy_does_not_delay_the_destruction_of_its_replica)
{
    struct test_cluster cluster;
    destroy_begin(open_with_retained_copy(&cluster));
    test_cluster_run(&cluster, 20);
    const struct host *host = cluster.hosts[2].role;
    cr_expect_null(host->by_shard[TEST_HOST_SHARD]);
    test_cluster_close(&cluster);
}

Test(shardhost_catchup, stream_to_a_stalled_follower_does_not_advance)
{
    struct test_cluster cluster;
    test_cluster_open_retaining(&cluster, 64 * NK_MIB);
    const struct host *leader = cluster.hosts[0].role;
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = LOG_BYTES;

    /* The first chunk of each pass contains no entry that the follower needs. */
    write_for(&cluster, "hot", HOT_KEYS, 1200);
    test_cluster_kill(&cluster, 2);
    write_for(&cluster, "hot", HOT_KEYS, 2400);
    start_follower(&cluster);
    cluster.disk_stalled[2] = true;
    test_cluster_run(&cluster, 3000);
    cr_assert_neq(log_sender_advanced_us(leader, 102), 0);
    test_cluster_run(&cluster, 17000);
    uint64_t stalled_us = host_now_us(leader);
    test_cluster_run(&cluster, 20000);
    cr_expect_lt(log_sender_advanced_us(leader, 102), stalled_us);
    cluster.disk_stalled[2] = false;
    test_cluster_close(&cluster);
}
