/* Tests that a host releases obsolete tables when a repair needs their space, and only on evidence
 * or on an operator's request. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/api/release_data.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/repair/release_check.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_release_check, .timeout = 60);

#define VALUE_BYTES ((size_t)(64 * NK_KIB))
#define VALUE_COUNT ((size_t)32)
#define SHARD_BYTES ((uint64_t)(VALUE_COUNT * VALUE_BYTES))

static struct host *host_at(struct test_cluster *cluster, size_t at)
{
    return cluster->hosts[at].role;
}

static struct replica *replica_at(struct test_cluster *cluster, size_t at)
{
    return host_at(cluster, at)->by_shard[cluster->hosts[at].shard];
}

/* Writes `count` incompressible values, and flushes and compacts the running replicas. */
static void write_values(struct test_cluster *cluster, size_t count)
{
    static char value[VALUE_BYTES];
    struct nk_prng prng;
    nk_prng_init(&prng, count);
    size_t leader = test_cluster_leader(cluster, 5000);
    for (size_t i = 0; i < count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        for (size_t j = 0; j + 1 < sizeof value; j++) {
            value[j] = (char)nk_prng_between(&prng, 1, 255);
        }
        cr_assert_eq(test_cluster_put(cluster, leader, key, value), NK_OK);
    }
    for (size_t step = 0; step < 2; step++) {
        test_cluster_run(cluster, 200);
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            if (cluster->running[at]) {
                raftlog_close_segment(host_at(cluster, at)->log);
                (step == 0 ? lsm_request_flush
                           : lsm_request_compaction)(replica_at(cluster, at)->db);
            }
        }
    }
    test_cluster_run(cluster, 200);
}

/* Leaves host 2 with a quarter of SHARD_BYTES above its reserve, which is 1 MiB. */
static void fill_disk(struct test_cluster *cluster)
{
    struct sim_fs *fs = cluster->hosts[2].fake.fs;
    uint64_t limit_bytes = sim_fs_used_bytes(fs) + NK_MIB + SHARD_BYTES / 4;
    cr_assert_lt(limit_bytes, 8 * NK_MIB);
    sim_fs_limit_space(fs, limit_bytes);
    sim_fs_set_foreign_bytes(fs, 8 * NK_MIB - limit_bytes);
}

/* Stops host 2 while the shard is rewritten with `count` values, so that it needs a snapshot. */
static void open_with_outdated_follower(struct test_cluster *cluster, size_t count)
{
    test_cluster_open(cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].fake.config.raft.entry_cache_bytes = 0;
    }
    write_values(cluster, VALUE_COUNT);
    test_cluster_kill(cluster, 2);
    write_values(cluster, count);
    cr_assert_eq(test_cluster_put(cluster, 0, "last", "new"), NK_OK);
    fill_disk(cluster);
}

static void run_without_filling_disk(struct test_cluster *cluster, uint64_t span_ms)
{
    for (uint64_t ms = 0; ms < span_ms; ms += 10) {
        test_cluster_run(cluster, 10);
        cr_assert_not(host_at(cluster, 2)->disk.full);
    }
    cr_assert_eq(sim_fs_space_faults(cluster->hosts[2].fake.fs), 0);
}

static uint64_t count_released(struct test_cluster *cluster)
{
    return nk_counter_get(&host_at(cluster, 2)->metrics.released_copies);
}

/* Returns the size of the data that `status` reports for host 2. */
static uint64_t reported_bytes(struct test_cluster *cluster)
{
    struct obsolete_data data = release_data_list(host_at(cluster, 2));
    release_data_deinit(&data);
    return data.lost_bytes + data.replica_bytes;
}

#define DATA(name) NORIKV__V1__RELEASE_DATA_REQUEST__DATA__##name

static void request_release(struct test_cluster *cluster, Norikv__V1__ReleaseDataRequest__Data data)
{
    Norikv__V1__ReleaseDataRequest request = NORIKV__V1__RELEASE_DATA_REQUEST__INIT;
    char node_id[] = "n2";
    request.node_id = node_id;
    request.data = data;
    uint64_t id = test_host_send_message(
        &cluster->hosts[2], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RELEASE_DATA, &request.base);
    test_cluster_run(cluster, 10);
    cr_assert_eq(test_host_err(&cluster->hosts[2], id), NK_OK);
}

static void record_recovery(struct nk_cluster_registry *registry)
{
    registry->recovery_term = 1000;
}

Test(shardhost_release_check, a_follower_releases_the_tables_that_a_snapshot_replaces)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, VALUE_COUNT + 1);
    test_cluster_start(&cluster, 2);
    raft_id id = replica_at(&cluster, 2)->replica_id;
    run_without_filling_disk(&cluster, 5000);
    cr_expect_eq(count_released(&cluster), 1);
    cr_expect_eq(replica_at(&cluster, 2)->replica_id, id);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "last", "stale_ok"), "new");
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_follower_releases_its_tables_if_not_even_a_manifest_fits)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, VALUE_COUNT);
    cr_assert_eq(test_cluster_put(&cluster, 0, "k0", "small"), NK_OK);
    write_values(&cluster, 0);
    test_cluster_start(&cluster, 2);
    struct sim_fs *fs = cluster.hosts[2].fake.fs;
    sim_fs_limit_space(fs, sim_fs_used_bytes(fs));
    sim_fs_set_foreign_bytes(fs, 8 * NK_MIB - sim_fs_used_bytes(fs));
    test_cluster_run(&cluster, 10000);
    cr_expect_eq(count_released(&cluster), 1);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "k0", "stale_ok"), "small");
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_follower_keeps_its_vote_and_log_if_it_crashes_after_the_release)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, VALUE_COUNT + 1);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = SHARD_BYTES / 8;
    test_cluster_start(&cluster, 2);
    run_without_filling_disk(&cluster, 3000);
    cr_assert_eq(count_released(&cluster), 1);
    cr_assert_eq(replica_at(&cluster, 2)->state, REPLICA_REPAIRING);
    struct raft_status before;
    struct raft_status after;
    raft_get_status_without_lease(replica_at(&cluster, 2)->raft, &before);
    raft_id vote = replica_at(&cluster, 2)->log.vote_staged;
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    raft_get_status_without_lease(replica_at(&cluster, 2)->raft, &after);
    cr_expect(after.term == before.term && after.last == before.last &&
              after.last_term == before.last_term);
    cr_expect_eq(replica_at(&cluster, 2)->log.vote_staged, vote);
    run_without_filling_disk(&cluster, 15000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "last", "stale_ok"), "new");
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, tables_without_evidence_are_released_only_by_an_operator)
{
    enum { VOTER_DOWN, VOTER_CANNOT_WRITE, RECOVERED, COUNT };
    for (size_t i = 0; i < COUNT; i++) {
        struct test_cluster cluster;
        open_with_outdated_follower(&cluster, VALUE_COUNT + 1);
        if (i == VOTER_DOWN) {
            cluster.drops_snapshots = true;
        } else if (i == VOTER_CANNOT_WRITE) {
            cluster.disk_stalled[1] = true;
        } else {
            test_cluster_change_registry(&cluster, record_recovery);
        }
        test_cluster_start(&cluster, 2);
        if (i == VOTER_DOWN) {
            test_cluster_run(&cluster, 2000);
            test_cluster_kill(&cluster, 1);
            cluster.drops_snapshots = false;
        }
        run_without_filling_disk(&cluster, 20000);
        cr_assert_eq(count_released(&cluster), 0, "case %zu", i);
        cr_expect_geq(reported_bytes(&cluster), SHARD_BYTES / 2, "case %zu", i);
        request_release(&cluster, DATA(TABLES));
        run_without_filling_disk(&cluster, 5000);
        cr_expect_str_eq(test_cluster_get(&cluster, 2, "last", "stale_ok"), "new", "case %zu", i);
        cr_expect_eq(reported_bytes(&cluster), 0, "case %zu", i);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_release_check, a_snapshot_that_cannot_fit_is_not_fetched)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, 2 * VALUE_COUNT);
    test_cluster_start(&cluster, 2);
    run_without_filling_disk(&cluster, 5000);
    request_release(&cluster, DATA(TABLES));
    run_without_filling_disk(&cluster, 2000);
    cr_expect_eq(replica_at(&cluster, 2)->snapshot_space.state, SNAPSHOT_SPACE_INSUFFICIENT);
    cr_expect_eq(count_released(&cluster), 0);
    sim_fs_limit_space(cluster.hosts[2].fake.fs, 16 * SHARD_BYTES);
    run_without_filling_disk(&cluster, 5000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "last", "stale_ok"), "new");
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_checkpoint_does_not_keep_obsolete_tables_in_the_reserve)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, VALUE_COUNT + 1);
    cluster.drops_snapshots = true;
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 2000);
    cr_assert_not_null(replica_at(&cluster, 0)->source.checkpoint);
    struct sim_fs *fs = cluster.hosts[0].fake.fs;
    uint64_t limit_bytes = sim_fs_used_bytes(fs) + 8 * NK_MIB + SHARD_BYTES / 2;
    sim_fs_limit_space(fs, limit_bytes);
    sim_fs_set_foreign_bytes(fs, 64 * NK_MIB - limit_bytes);
    write_values(&cluster, 2);
    cr_expect_lt(sim_fs_used_bytes(fs) + 8 * NK_MIB, limit_bytes);
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_nearly_full_disk_retains_a_snapshot_until_it_compacts_the_tables)
{
    struct test_cluster cluster;
    open_with_outdated_follower(&cluster, VALUE_COUNT + 1);
    test_cluster_start(&cluster, 2);
    run_without_filling_disk(&cluster, 5000);
    cr_assert_not_null(replica_at(&cluster, 2)->installer.fetch);
    lsm_request_compaction(replica_at(&cluster, 2)->db);
    run_without_filling_disk(&cluster, 3000);
    cr_expect_null(replica_at(&cluster, 2)->installer.fetch);
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_copy_that_precedes_a_divergence_is_kept)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *host = host_at(&cluster, 2);
    (void)release_check_poll(host, TEST_HOST_SHARD, (struct lsm_sequence){0});
    Norikv__Internal__V1__ReleaseCheckResponse response =
        NORIKV__INTERNAL__V1__RELEASE_CHECK_RESPONSE__INIT;
    response.shard = TEST_HOST_SHARD;
    response.sent_us = host_now_us(host);
    response.term = 1;
    response.index = 30;
    response.confirmed = true;
    response.divergence_index = 20;
    release_check_receive(host, &response);
    cr_expect_eq(release_check_poll(host, TEST_HOST_SHARD, (struct lsm_sequence){1, 19}),
                 RELEASE_DENIED);
    cr_expect_eq(release_check_poll(host, TEST_HOST_SHARD, (struct lsm_sequence){1, 20}),
                 RELEASE_CONFIRMED);
    cr_expect_eq(release_check_poll(host, TEST_HOST_SHARD, (struct lsm_sequence){1, 31}),
                 RELEASE_UNCONFIRMED);
    test_cluster_close(&cluster);
}

/* ---- lost/ ---- */

/* Makes host 2 move its data to lost/ and restart with a new store. */
static void reset_store(struct test_cluster *cluster)
{
    test_cluster_run(cluster, 2000);
    test_cluster_kill(cluster, 2);
    struct test_host *node = &cluster->hosts[2];
    cr_assert_eq(nk_fs_rename(&node->fake.env.fs, "raft", "fetched"), NK_OK);
    const char *reason;
    cr_assert_eq(test_host_try_start(node, &reason), NK_CORRUPT, "%s", reason);
    test_cluster_start(cluster, 2);
}

/* Makes host 2 reset its store, so that its disk has no space for a second copy of the shard. */
static void open_with_reset_store(struct test_cluster *cluster, bool recovered)
{
    test_cluster_open_bootstrapped(cluster);
    write_values(cluster, VALUE_COUNT);
    reset_store(cluster);
    fill_disk(cluster);
    struct host *host = host_at(cluster, 2);
    disk_measure_space(&host->disk);
    for (size_t i = 0; membership_store_state(host, host->identity.store) != NK_STORE_ACTIVE; i++) {
        cr_assert_lt(i, 200);
        test_cluster_gossip(cluster);
        test_cluster_run(cluster, 50);
    }
    if (recovered) {
        test_cluster_change_registry(cluster, record_recovery);
    }
}

static void run_with_gossip(struct test_cluster *cluster, size_t seconds)
{
    for (size_t i = 0; i < seconds; i++) {
        test_cluster_gossip(cluster);
        run_without_filling_disk(cluster, 1000);
    }
}

Test(shardhost_release_check, a_reset_store_releases_its_old_tables)
{
    struct test_cluster cluster;
    open_with_reset_store(&cluster, false);
    run_with_gossip(&cluster, 20);
    cr_expect_gt(count_released(&cluster), 0);
    cr_expect(replica_at(&cluster, 2) != NULL &&
              replica_size_bytes(replica_at(&cluster, 2)) > SHARD_BYTES / 2);
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_reset_store_keeps_data_that_precedes_a_recovery)
{
    struct test_cluster cluster;
    open_with_reset_store(&cluster, true);
    run_with_gossip(&cluster, 20);
    cr_assert_geq(lost_data_bytes(host_at(&cluster, 2), LOST_DATA_RESET), SHARD_BYTES / 2);
    cr_expect_eq(reported_bytes(&cluster), lost_data_bytes(host_at(&cluster, 2), LOST_DATA_RESET));
    request_release(&cluster, DATA(LOST));
    run_with_gossip(&cluster, 10);
    cr_expect_not(sim_fs_exists(cluster.hosts[2].fake.fs, "lost"));
    cr_expect(replica_at(&cluster, 2) != NULL &&
              replica_size_bytes(replica_at(&cluster, 2)) > SHARD_BYTES / 2);
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, an_operator_cannot_release_lost_data_while_a_shard_has_no_leader)
{
    struct test_cluster cluster;
    open_with_reset_store(&cluster, true);
    run_with_gossip(&cluster, 20);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
    }
    test_cluster_start(&cluster, 2);
    test_cluster_limit_disk(&cluster, 2, 50);
    test_cluster_run(&cluster, 10000);
    cr_assert(lost_data_awaits_operator(host_at(&cluster, 2)));
    request_release(&cluster, DATA(LOST));
    test_cluster_run(&cluster, 3000);
    cr_expect(sim_fs_exists(cluster.hosts[2].fake.fs, "lost"));
    test_cluster_close(&cluster);
}

static bool has_lost_directory(struct test_cluster *cluster)
{
    return sim_fs_exists(cluster->hosts[2].fake.fs, "lost");
}

/* Resets the store of host 2, which has enough space, and runs until the old store is removed. */
static void open_with_replaced_store(struct test_cluster *cluster)
{
    test_cluster_open_bootstrapped(cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].fake.config.raft.entry_cache_bytes = 0;
        cluster->hosts[at].fake.config.raft.verify_interval_ms = 1000;
    }
    write_values(cluster, 2);
    uint64_t old = host_at(cluster, 2)->identity.store;
    reset_store(cluster);
    for (size_t i = 0; membership_store_state(host_at(cluster, 2), old) != NK_STORE_REMOVED; i++) {
        cr_assert_lt(i, 600);
        test_cluster_gossip(cluster);
        test_cluster_run(cluster, 50);
    }
    cr_assert(has_lost_directory(cluster));
}

Test(shardhost_release_check, a_replaced_store_is_deleted_despite_an_earlier_recovery)
{
    struct test_cluster cluster;
    open_with_replaced_store(&cluster);

    /* The recovery has not banned the old store, so it counts as preceding the reset. */
    test_cluster_change_registry(&cluster, record_recovery);
    run_with_gossip(&cluster, 10);
    cr_expect_not(has_lost_directory(&cluster));
    test_cluster_close(&cluster);
}

/* Runs while the new copy is unverified, which prevents the automatic deletion of lost/. */
static void run_unverified(struct test_cluster *cluster, size_t span_ms)
{
    test_cluster_gossip(cluster);
    for (size_t ms = 0; ms < span_ms; ms++) {
        kv_set_independent(replica_at(cluster, 2)->kv, false);
        test_cluster_run(cluster, 1);
    }
}

Test(shardhost_release_check, a_replaced_store_is_kept_until_the_new_copy_is_verified)
{
    struct test_cluster cluster;
    open_with_replaced_store(&cluster);
    run_unverified(&cluster, 10000);
    cr_expect(has_lost_directory(&cluster));
    run_with_gossip(&cluster, 10);
    cr_expect_not(has_lost_directory(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, an_operator_can_release_lost_data_whose_space_is_not_needed)
{
    struct test_cluster cluster;
    open_with_replaced_store(&cluster);
    run_unverified(&cluster, 3000);
    cr_expect_gt(reported_bytes(&cluster), 0);
    cr_expect_not(lost_data_awaits_operator(host_at(&cluster, 2)));
    request_release(&cluster, DATA(LOST));
    run_unverified(&cluster, 3000);
    cr_expect_not(has_lost_directory(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, lost_data_is_not_released_before_the_shards_are_repaired)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    write_values(&cluster, 2);
    test_cluster_kill(&cluster, 1);
    reset_store(&cluster);
    run_with_gossip(&cluster, 3);
    cr_expect_eq(reported_bytes(&cluster), 0);
    request_release(&cluster, DATA(LOST));
    run_with_gossip(&cluster, 3);
    cr_expect(has_lost_directory(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_release_check, a_replaced_store_is_kept_if_only_gossip_shows_the_other_voters)
{
    struct test_cluster cluster;
    open_with_replaced_store(&cluster);
    test_cluster_gossip(&cluster);
    test_cluster_kill(&cluster, 1);
    test_cluster_run(&cluster, 10000);
    cr_expect(has_lost_directory(&cluster));
    test_cluster_start(&cluster, 1);
    run_with_gossip(&cluster, 15);
    cr_expect_not(has_lost_directory(&cluster));
    test_cluster_close(&cluster);
}
