/* Tests that a host accepts only the copies that fit on its disk. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/api/manual_move.h"
#include "services/shardhost/catchup/copy_budget.h"
#include "services/shardhost/catchup/snapshot_space.h"
#include "services/shardhost/engine/kv/state.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/replica/copy_space.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_copy_space, .timeout = 60);

/* Each of two shards holds VALUE_COUNT incompressible values. */
#define FIRST_SHARD 5
#define VALUE_BYTES ((size_t)(64 * NK_KIB))
#define VALUE_COUNT ((size_t)16)
#define SHARD_BYTES ((uint64_t)(VALUE_COUNT * VALUE_BYTES))

enum { STORE_0 = 100, STORE_1, STORE_2 };

static struct host *host_at(struct test_cluster *cluster, size_t at)
{
    return cluster->hosts[at].role;
}

static void set_factor_to_one(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 1;
}

static void set_factor_to_two(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 2;
}

static void set_factor_to_three(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 3;
}

/* Creates a shard whose only replica is on host `at`, and fills it. */
static void create_shard(struct test_cluster *cluster, size_t at, size_t value_count)
{
    static char value[VALUE_BYTES];
    struct nk_prng prng;
    nk_prng_init(&prng, at);
    const struct raft_configuration first = {
        .members = {{1, STORE_0 + at, RAFT_VOTER, RAFT_VOTER}},
        .count = 1,
    };
    struct replica *replica;
    cluster->hosts[at].shard = (uint32_t)(FIRST_SHARD + at);
    cr_assert_eq(lifecycle_create_replica(host_at(cluster, at), cluster->hosts[at].shard, 1, &first,
                                          &replica),
                 NK_OK);
    replica_campaign(replica);
    for (size_t i = 0; i < value_count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        for (size_t j = 0; j + 1 < sizeof value; j++) {
            value[j] = (char)nk_prng_between(&prng, 1, 255);
        }
        cr_assert_eq(test_cluster_put(cluster, at, key, value), NK_OK);
    }
}

/* Gives hosts 0 and 1 a shard each, and leaves host 2 with about `space_bytes` below its watermark.
 * The disk of host 2 has much more free space than that. */
static void open_cluster(struct test_cluster *cluster, uint64_t space_bytes)
{
    test_cluster_open(cluster);
    test_cluster_change_registry(cluster, set_factor_to_one);
    create_shard(cluster, 0, VALUE_COUNT);
    create_shard(cluster, 1, VALUE_COUNT);
    struct fake_env *fake = &cluster->hosts[2].fake;
    fake->config.disk.high_watermark_percent = 25;
    sim_fs_limit_space(fake->fs, 4 * (sim_fs_used_bytes(fake->fs) + space_bytes));
    test_cluster_run(cluster, 1500);
}

/* Leaves host 2 with about `spare_bytes` above its reserve. The disk has 32 MiB, so the margin for
 * writes is 1 MiB, and other files have filled the disk far beyond its watermark. */
static void limit_spare_space(struct test_cluster *cluster, uint64_t spare_bytes)
{
    struct sim_fs *fs = cluster->hosts[2].fake.fs;
    uint64_t limit_bytes = sim_fs_used_bytes(fs) + 4 * NK_MIB + spare_bytes;
    sim_fs_limit_space(fs, limit_bytes);
    sim_fs_set_foreign_bytes(fs, 32 * NK_MIB - limit_bytes);
    test_cluster_run(cluster, 1500);
}

static size_t count_copies_on_host_2(struct test_cluster *cluster)
{
    const struct host *host = host_at(cluster, 2);
    return (size_t)(host->by_shard[FIRST_SHARD] != NULL) +
           (host->by_shard[FIRST_SHARD + 1] != NULL);
}

static uint64_t count_declined(struct test_cluster *cluster)
{
    return nk_counter_get(&host_at(cluster, 2)->metrics.declined_copies);
}

static void add_learner_on_host_2(struct test_cluster *cluster, size_t at)
{
    struct replica *leader = host_at(cluster, at)->by_shard[FIRST_SHARD + at];
    const struct manual_move move = {.from_node = "", .to = STORE_2};
    const struct raft_member *voter;
    const char *message;
    cr_assert_eq(manual_move_advance(leader, &move, &voter, &message), NK_BUSY);
    cr_assert_eq(raft_current_configuration(leader->raft)->count, 2);
}

static size_t count_members(struct test_cluster *cluster, size_t at)
{
    return raft_current_configuration(host_at(cluster, at)->by_shard[FIRST_SHARD + at]->raft)
        ->count;
}

/* Both leaders have received a heartbeat that reports enough space for one shard. */
Test(shardhost_copy_space, the_second_of_two_competing_copies_is_declined)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES * 3 / 2);
    add_learner_on_host_2(&cluster, 0);
    add_learner_on_host_2(&cluster, 1);
    test_cluster_run(&cluster, 2000);
    cr_expect_gt(count_declined(&cluster), 0);
    cr_expect_eq(count_copies_on_host_2(&cluster), 1);
    cr_expect_eq(count_members(&cluster, 0) + count_members(&cluster, 1), 3,
                 "the declined learner was not removed");
    cr_expect(work_queue_is_empty(host_at(&cluster, 2), WORK_RESERVATION));
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_repair_waits_for_space_without_trying)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES / 2);
    limit_spare_space(&cluster, SHARD_BYTES / 2);
    test_cluster_change_registry(&cluster, set_factor_to_three);
    test_cluster_run(&cluster, 7000);
    cr_expect_eq(count_copies_on_host_2(&cluster), 0);
    cr_expect_eq(count_declined(&cluster), 0);
    limit_spare_space(&cluster, 8 * SHARD_BYTES);
    test_cluster_run(&cluster, 7000);
    cr_expect_eq(count_copies_on_host_2(&cluster), 2);
    test_cluster_close(&cluster);
}

/* Either shard would fit in the margin, but only the larger disk can complete the repair. */
Test(shardhost_copy_space, a_repair_uses_the_margin_only_if_it_completes)
{
    for (size_t completes = 0; completes < 2; completes++) {
        struct test_cluster cluster;
        open_cluster(&cluster, SHARD_BYTES / 2);
        limit_spare_space(&cluster, SHARD_BYTES * 3 / 2 + completes * SHARD_BYTES * 5 / 4);
        test_cluster_change_registry(&cluster, set_factor_to_three);
        test_cluster_run(&cluster, 12000);
        cr_expect_eq(count_copies_on_host_2(&cluster), 2 * completes);
        cr_expect_not(host_at(&cluster, 2)->disk.full);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_copy_space, a_learner_does_not_lose_its_space_to_other_copies_between_snapshots)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES * 3 / 2);
    limit_spare_space(&cluster, SHARD_BYTES * 3 / 2);
    struct host *host = host_at(&cluster, 2);
    const struct raft_configuration group = {
        .members = {{1, STORE_0, RAFT_VOTER, RAFT_VOTER}, {2, STORE_2, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 2,
    };
    struct replica *learner;
    cr_assert_eq(lifecycle_create_replica(host, FIRST_SHARD, 2, &group, &learner), NK_OK);
    const struct raft_snapshot snapshot = {.index = 100, .size_bytes = SHARD_BYTES};
    cr_assert_eq(snapshot_space_acquire(learner, &snapshot, SHARD_BYTES), SNAPSHOT_SPACE_FETCH);
    snapshot_space_end(learner);
    cr_expect(copy_space_is_reserved(learner));

    /* Without its reservation, the learner may not use the margin for an incomplete repair. */
    copy_space_release(learner);
    copy_space_set_missing(host, SHARD_BYTES, 10 * SHARD_BYTES);
    cr_expect_eq(snapshot_space_acquire(learner, &snapshot, SHARD_BYTES), SNAPSHOT_SPACE_WAIT);

    /* It has no other copy to wait for, so it must not report progress. */
    cr_expect_eq(learner->snapshot_space.state, SNAPSHOT_SPACE_INSUFFICIENT);
    test_cluster_close(&cluster);
}

/* The snapshot fits only into the margin, which it may not use beside other work. */
Test(shardhost_copy_space, a_snapshot_does_not_wait_for_the_deletion_that_it_replaces)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES * 3 / 2);
    limit_spare_space(&cluster, SHARD_BYTES * 3 / 2);
    const struct raft_configuration group = {
        .members = {{1, STORE_0, RAFT_VOTER, RAFT_VOTER}, {2, STORE_2, RAFT_VOTER, RAFT_VOTER}},
        .count = 2,
    };
    struct replica *voter;
    cr_assert_eq(lifecycle_create_replica(host_at(&cluster, 2), FIRST_SHARD, 2, &group, &voter),
                 NK_OK);
    voter->kv->keyspaces.deletion_bytes = 400;
    work_queue_add(voter, WORK_DELETIONS);
    const struct raft_snapshot snapshot = {.index = 100, .size_bytes = SHARD_BYTES};
    cr_assert_eq(snapshot_space_acquire(voter, &snapshot, SHARD_BYTES), SNAPSHOT_SPACE_WAIT);
    cr_expect_eq(snapshot_space_acquire(voter, &snapshot, SHARD_BYTES), SNAPSHOT_SPACE_FETCH);
    test_cluster_close(&cluster);
}

/* The missing replicas are much larger than any replica that the host has. */
Test(shardhost_copy_space, a_restarted_host_does_not_wait_for_a_replica_that_cannot_fit)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES / 2);
    limit_spare_space(&cluster, SHARD_BYTES / 2);
    test_cluster_change_registry(&cluster, set_factor_to_three);
    test_cluster_run(&cluster, 7000);
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 3000);
    cr_assert_eq(count_copies_on_host_2(&cluster), 0);
    cr_expect_str_eq(readiness_failed_check(host_at(&cluster, 2)), "");
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_manual_move_that_does_not_fit_is_rejected)
{
    struct test_cluster cluster;
    open_cluster(&cluster, SHARD_BYTES / 2);
    const struct manual_move move = {.from_node = "", .to = STORE_2};
    const struct raft_member *voter;
    const char *message;
    cr_assert_eq(
        manual_move_advance(host_at(&cluster, 0)->by_shard[FIRST_SHARD], &move, &voter, &message),
        NK_CONFLICT);
    cr_expect_not_null(strstr(message, "disk.high_watermark_percent"));
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_voter_above_the_watermark_still_receives_a_snapshot)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct fake_env *fake = &cluster.hosts[2].fake;
    test_cluster_kill(&cluster, 2);
    struct replica *leader = host_at(&cluster, 0)->by_shard[TEST_HOST_SHARD];
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    for (size_t i = 0; i < 200; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", test_host_long_value()), NK_OK);
    }
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "last"), NK_OK);
    test_cluster_start(&cluster, 2);
    struct host *host = host_at(&cluster, 2);
    limit_spare_space(&cluster, SHARD_BYTES);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(copy_space_available_bytes(host), 0);
    cr_expect_gt(fake_env_metric(fake, "shardhost_snapshots_installed_total"), 0);
    cr_expect_eq(raft_current_configuration(leader->raft)->count, 3);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "last");
    test_cluster_close(&cluster);
}

/* A client that keeps overwriting the keys of a shard. */
struct overwriter {
    struct test_host *leader;
    struct nk_prng prng;
    char value[4 * NK_KIB];

    /* The ID of the latest put, or 0. */
    uint64_t put;
};

#define OVERWRITTEN_KEY_COUNT 600

/* Fills a shard, and starts to copy it to host 2 over a slow link. */
static void start_slow_copy(struct test_cluster *cluster, struct overwriter *client)
{
    test_cluster_open(cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(cluster, at);
        cluster->hosts[at].fake.config.raft.entry_cache_bytes = 0;
        cluster->hosts[at].fake.config.raft.segment_bytes = 64 * NK_KIB;
        cluster->hosts[at].fake.config.lsm.memtable_bytes = 32 * NK_KIB;
    }
    test_cluster_start(cluster, 0);
    test_cluster_start(cluster, 1);
    size_t at = test_cluster_leader(cluster, 10000);
    *client = (struct overwriter){.leader = &cluster->hosts[at]};
    nk_prng_init(&client->prng, 1);
    for (size_t i = 0; i + 1 < sizeof client->value; i++) {
        client->value[i] = (char)nk_prng_between(&client->prng, 1, 255);
    }
    for (size_t i = 0; i < OVERWRITTEN_KEY_COUNT; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(cluster, at, key, client->value), NK_OK);
    }
    cluster->bytes_per_ms[at] = 500;
    test_cluster_start(cluster, 2);
}

/* Sends a put unless the previous put is pending, and runs the cluster for 20 ms. Returns the
 * result of the previous put, or NK_OK if it has no result. */
static enum nk_err overwrite_key(struct test_cluster *cluster, struct overwriter *client)
{
    enum nk_err err = NK_OK;
    if (client->put == 0 || test_host_reply(client->leader, client->put) != NULL) {
        err = client->put != 0 ? test_host_err(client->leader, client->put) : NK_OK;
        char key[24];
        (void)snprintf(key, sizeof key, "k%u",
                       (unsigned)nk_prng_below(&client->prng, OVERWRITTEN_KEY_COUNT));
        client->put = test_host_send_put(client->leader, key, client->value);
    }
    test_cluster_run(cluster, 20);
    return err;
}

/* The leader's disk cannot hold the shard twice, and without pacing, compactions would rewrite the
 * tables of every snapshot faster than the network sends them. */
Test(shardhost_copy_space, a_follower_gets_a_snapshot_although_the_first_one_yields)
{
    struct test_cluster cluster;
    struct overwriter client;
    start_slow_copy(&cluster, &client);
    sim_fs_limit_space(client.leader->fake.fs, 4352 * NK_KIB);
    struct fake_env *follower = &cluster.hosts[2].fake;
    for (size_t ms = 0; fake_env_metric(follower, "shardhost_snapshots_installed_total") == 0;
         ms += 20) {
        cr_assert_lt(ms, 15000, "the follower never finished a snapshot");
        cr_assert_eq(overwrite_key(&cluster, &client), NK_OK);
    }
    struct host *host = client.leader->role;
    cr_expect(host->by_shard[TEST_HOST_SHARD]->is_leader, "another host has sent the snapshot");
    cr_expect_gt(nk_counter_get(&host->metrics.space_yields), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_paced_put_succeeds_although_the_follower_has_crashed)
{
    struct test_cluster cluster;
    struct overwriter client;
    start_slow_copy(&cluster, &client);
    client.leader->timeout_ms = client.leader->fake.config.limits.request_timeout_ms;
    struct replica *leader = ((struct host *)client.leader->role)->by_shard[TEST_HOST_SHARD];

    /* Pretend that a snapshot has yielded, so that no put waits for disk space. */
    leader->source.repeats_until_us = UINT64_MAX;
    for (size_t ms = 0; !leader->source.paces_puts; ms += 20) {
        cr_assert_lt(ms, 10000, "the puts were never paced");
        cr_assert_eq(overwrite_key(&cluster, &client), NK_OK);
    }
    test_cluster_kill(&cluster, 2);
    for (size_t ms = 0; ms < 1000; ms += 20) {
        cr_assert_eq(overwrite_key(&cluster, &client), NK_OK);
    }
    cr_assert_null(test_host_reply(client.leader, client.put));
    test_cluster_run(&cluster, client.leader->timeout_ms);
    cr_expect_eq(test_host_err(client.leader, client.put), NK_OK);
    cr_expect_not_null(leader->source.checkpoint);
    test_cluster_close(&cluster);
}

/* The retained copy has hard links to the installed tables, so their compaction frees nothing. */
Test(shardhost_copy_space, an_installed_copy_is_pinned_until_puts_need_its_space)
{
    struct test_cluster cluster;
    open_cluster(&cluster, 64 * SHARD_BYTES);
    add_learner_on_host_2(&cluster, 0);
    test_cluster_change_registry(&cluster, set_factor_to_two);
    test_cluster_run(&cluster, 10000);
    const struct host *host = host_at(&cluster, 2);
    const struct replica *replica = host->by_shard[FIRST_SHARD];
    cr_assert_not_null(replica->installer.fetch);
    cr_expect_eq(host->disk.usage.pinned_bytes, 0);
    lsm_request_compaction(replica->db);
    test_cluster_run(&cluster, 1500);
    cr_expect_gt(host->disk.usage.pinned_bytes, SHARD_BYTES * 9 / 10);

    struct sim_fs *fs = cluster.hosts[2].fake.fs;
    uint64_t limit_bytes = sim_fs_used_bytes(fs) + 4 * NK_MIB - SHARD_BYTES / 2;
    sim_fs_limit_space(fs, limit_bytes);
    sim_fs_set_foreign_bytes(fs, 32 * NK_MIB - limit_bytes);
    test_cluster_run(&cluster, 1500);
    cr_expect_null(replica->installer.fetch);
    cr_expect_eq(host->disk.usage.pinned_bytes, 0);
    cr_expect_not(condition_is_active(&host->disk.fullness));
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, the_log_behind_a_stopped_replica_is_pinned)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_kill(&cluster, 2);
    cluster.hosts[2].fake.config.raft.segment_bytes = 256 * NK_KIB;
    test_cluster_start(&cluster, 2);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 1000);
    const struct host *host = host_at(&cluster, 2);
    cluster.drops_snapshots = true;
    replica_stop_for_release(host->by_shard[TEST_HOST_SHARD]);
    create_shard(&cluster, 2, 2 * VALUE_COUNT);
    cr_expect_gt(host->disk.usage.pinned_bytes, SHARD_BYTES / 2);
    cluster.drops_snapshots = false;
    test_cluster_run(&cluster, 10000);
    cr_expect_eq(host->disk.usage.pinned_bytes, 0);
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_permanent_learner_reserves_its_whole_snapshot)
{
    struct test_cluster cluster;
    open_cluster(&cluster, 64 * SHARD_BYTES);
    add_learner_on_host_2(&cluster, 0);
    test_cluster_change_registry(&cluster, set_factor_to_two);
    test_cluster_run(&cluster, 3000);
    test_cluster_kill(&cluster, 2);
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 0;
    for (size_t i = 0; i < 200; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", test_host_long_value()), NK_OK);
    }

    /* Without its retained copy of the first snapshot, the learner can reuse no table. */
    cr_assert_eq(nk_fs_rename(&cluster.hosts[2].fake.env.fs, "fetched", "unused"), NK_OK);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = SHARD_BYTES / 8;
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    const struct replica *learner = host_at(&cluster, 2)->by_shard[FIRST_SHARD];
    cr_assert(learner != NULL && learner->installer.fetch != NULL);
    cr_expect(copy_space_is_reserved(learner));
    cr_expect_gt(learner->reservation.bytes, SHARD_BYTES * 9 / 10);
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, an_unfinished_snapshot_counts_once)
{
    struct test_cluster cluster;
    open_cluster(&cluster, 4 * SHARD_BYTES);
    struct host *host = host_at(&cluster, 2);
    uint64_t before_bytes = copy_space_available_bytes(host);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = SHARD_BYTES / 8;
    add_learner_on_host_2(&cluster, 0);
    test_cluster_run(&cluster, 5000);
    cr_assert(copy_space_is_reserved(host->by_shard[FIRST_SHARD]));
    cr_assert_gt(nk_counter_get(&host->metrics.snapshot_received_bytes), SHARD_BYTES / 2);
    uint64_t used_bytes = before_bytes - copy_space_available_bytes(host);
    cr_expect_gt(used_bytes, SHARD_BYTES * 3 / 4);
    cr_expect_lt(used_bytes, SHARD_BYTES * 5 / 4);
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_snapshot_that_is_being_installed_needs_no_more_space)
{
    struct test_cluster cluster;
    open_cluster(&cluster, 4 * SHARD_BYTES);
    struct host *host = host_at(&cluster, 2);
    cluster.hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = SHARD_BYTES / 8;
    add_learner_on_host_2(&cluster, 0);
    test_cluster_run(&cluster, 5000);
    struct replica *learner = host->by_shard[FIRST_SHARD];
    cr_assert(copy_space_is_reserved(learner));

    /* An installation can begin and end within one step of the test cluster. */
    struct disk_usage usage = {0};
    learner->installer.installing = true;
    copy_space_add_usage(host, &usage);
    learner->installer.installing = false;
    cr_expect_eq(usage.reserved_bytes, 0);
    test_cluster_close(&cluster);
}

/* ---- The copy limit of the receiver ---- */

/* Starts a slow move from host 0 that uses the whole copy budget of host 2. */
static void occupy_host_2(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    test_cluster_change_registry(cluster, set_factor_to_one);
    create_shard(cluster, 0, COPY_CHARGE_BYTES_MAX / VALUE_BYTES + 1);
    create_shard(cluster, 1, 1);
    cluster->hosts[2].fake.config.placement.max_concurrent_copies = 1;
    cluster->hosts[2].fake.config.raft.snapshot_rate_limit_bytes_per_s = SHARD_BYTES;
    add_learner_on_host_2(cluster, 0);
    test_cluster_run(cluster, 1000);
    cr_assert_not_null(host_at(cluster, 2)->by_shard[FIRST_SHARD]->installer.fetch);
}

static bool fetches_second_shard(struct test_cluster *cluster)
{
    const struct replica *replica = host_at(cluster, 2)->by_shard[FIRST_SHARD + 1];
    cr_assert_not_null(replica);
    return replica->installer.fetch != NULL;
}

Test(shardhost_copy_space, manual_moves_from_different_leaders_share_the_limit)
{
    struct test_cluster cluster;
    occupy_host_2(&cluster);
    add_learner_on_host_2(&cluster, 1);
    test_cluster_run(&cluster, 2000);
    cr_expect_not(fetches_second_shard(&cluster));
    test_cluster_close(&cluster);
}

Test(shardhost_copy_space, a_repair_does_not_wait_for_a_move)
{
    struct test_cluster cluster;
    occupy_host_2(&cluster);
    test_cluster_change_registry(&cluster, set_factor_to_two);
    struct replica *leader = host_at(&cluster, 1)->by_shard[FIRST_SHARD + 1];
    struct raft_configuration members = *raft_current_configuration(leader->raft);
    members.members[members.count++] = (struct raft_member){2, STORE_2, RAFT_LEARNER, RAFT_LEARNER};
    cr_assert_eq(replica_configure(leader, &members), NK_OK);
    test_cluster_run(&cluster, 2000);
    cr_expect(fetches_second_shard(&cluster));
    test_cluster_close(&cluster);
}
