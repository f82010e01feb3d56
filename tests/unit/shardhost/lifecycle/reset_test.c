/* Tests that a store that resets itself keeps its intact data for a recovery, and that this data
 * takes no part in its former group. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/registry/registry_file.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/lifecycle/remains.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/salvage/salvage.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_reset, .timeout = 120);

#define VICTIM ((size_t)2)

static struct host *victim_of(struct test_cluster *cluster)
{
    return cluster->hosts[VICTIM].role;
}

static struct replica *victim_replica(struct test_cluster *cluster)
{
    return victim_of(cluster)->by_shard[cluster->hosts[VICTIM].shard];
}

static raft_index last_index(struct test_cluster *cluster)
{
    cr_assert_not_null(victim_replica(cluster));
    struct raft_status status;
    raft_get_status(victim_replica(cluster)->raft, 0, &status);
    return status.last;
}

/* Writes one key to the victim's tables and one to its log, stops all hosts, and deletes the
 * victim's metadata. Returns the victim's last index. */
static raft_index open_and_corrupt(struct test_cluster *cluster)
{
    test_cluster_open_bootstrapped(cluster);
    size_t leader = test_cluster_leader(cluster, 5000);
    cr_assert_eq(test_cluster_put(cluster, leader, "a", "in a table"), NK_OK);
    test_cluster_run(cluster, 200);
    lsm_request_flush(victim_replica(cluster)->db);
    test_cluster_run(cluster, 200);
    cr_assert_eq(test_cluster_put(cluster, leader, "b", "in the log"), NK_OK);
    test_cluster_run(cluster, 2000);
    raft_index last = last_index(cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(cluster, at);
    }
    sim_meta_clear(&cluster->hosts[VICTIM].fake.meta);
    return last;
}

static void reset_and_start(struct test_cluster *cluster)
{
    const char *reason;
    cr_assert_eq(test_host_try_start(&cluster->hosts[VICTIM], &reason), NK_CORRUPT, "%s", reason);
    test_cluster_start(cluster, VICTIM);
}

static void salvage_and_start(struct test_cluster *cluster)
{
    if (cluster->running[VICTIM]) {
        test_cluster_kill(cluster, VICTIM);
    }
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf report = {0};
    cr_assert_eq(salvage_store(&cluster->hosts[VICTIM].fake.context, &report, &reason), NK_OK, "%s",
                 memory);
    nk_buf_deinit(&report);
    test_cluster_start(cluster, VICTIM);
}

Test(shardhost_reset, keeps_the_entries_through_two_resets)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    for (int i = 0; i < 2; i++) {
        reset_and_start(&cluster);
        cr_expect_eq(last_index(&cluster), last);
        cr_expect_gt(lost_data_needed_bytes(victim_of(&cluster)), 0);
        test_cluster_kill(&cluster, VICTIM);
        sim_fs_remove(cluster.hosts[VICTIM].fake.fs, "raft");
    }
    test_cluster_close(&cluster);
}

/* The report makes status recommend a recovery, instead of starting the node. */
Test(shardhost_reset, a_node_that_was_salvaged_by_hand_reports_its_data_as_needed)
{
    struct test_cluster cluster;
    (void)open_and_corrupt(&cluster);
    salvage_and_start(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(lost_data_bytes(victim_of(&cluster), LOST_DATA_RESET), 0);
    cr_expect_gt(lost_data_needed_bytes(victim_of(&cluster)), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_reset, a_salvaged_replica_neither_votes_nor_serves)
{
    struct test_cluster cluster;
    (void)open_and_corrupt(&cluster);
    reset_and_start(&cluster);
    test_cluster_start(&cluster, 1);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 10000);
    const struct host *member = cluster.hosts[1].role;
    cr_expect_not(member->by_shard[cluster.hosts[1].shard]->is_leader);
    cr_expect(replica_is_salvaged(victim_replica(&cluster)));
    cr_expect_str_eq(test_cluster_get(&cluster, VICTIM, "a", "stale_ok"), "not_leader");
    test_cluster_close(&cluster);
}

Test(shardhost_reset, keeps_the_entries_after_a_power_failure_at_any_point)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    struct test_host *node = &cluster.hosts[VICTIM];
    struct sim_fs *fs = node->fake.fs;
    for (uint64_t operations = 0, done = 0; !done; operations++) {
        node->fake.fs = sim_fs_copy(fs, operations);
        node->fake.env.fs = sim_fs_handle(node->fake.fs);
        sim_meta_clear(&node->fake.meta);
        sim_fs_cut_power_after(node->fake.fs, operations);
        const char *reason;
        cr_assert_neq(test_host_try_start(node, &reason), NK_OK);
        done = !sim_fs_power_cut_reached(node->fake.fs);
        struct nk_prng prng;
        nk_prng_init(&prng, operations);
        sim_fs_crash(node->fake.fs, &prng);
        if (done) {
            test_cluster_start(&cluster, VICTIM);
        } else {
            reset_and_start(&cluster);
        }
        cr_assert_eq(last_index(&cluster), last, "%d", (int)operations);
        test_cluster_kill(&cluster, VICTIM);
        sim_fs_free(&node->fake.fs);
    }
    node->fake.fs = fs;
    node->fake.env.fs = sim_fs_handle(fs);
    test_cluster_close(&cluster);
}

static void corrupt_table(struct test_host *node)
{
    char tree[64];
    replica_directory(node->shard, tree, sizeof tree);
    char path[96];
    (void)snprintf(path, sizeof path, "%s/0000000001.sst", tree);
    sim_fs_flip_bits(node->fake.fs, path, 0, 1);
}

/* The node cannot become ready before a recovery, which must not prefer the corrupt replica. */
Test(shardhost_reset, verifies_the_salvaged_tables_before_it_is_ready)
{
    struct test_cluster cluster;
    (void)open_and_corrupt(&cluster);
    corrupt_table(&cluster.hosts[VICTIM]);
    reset_and_start(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect(replica_is_salvaged(victim_replica(&cluster)));
    cr_expect_neq(victim_replica(&cluster)->state, REPLICA_RUNNING);
    test_cluster_close(&cluster);
}

static struct lost_extent victim_extent(struct test_cluster *cluster)
{
    return lost_data_extent(victim_of(cluster), cluster->hosts[VICTIM].shard);
}

/* A recovery may prefer an older replica to a diverged one, which a salvage would not change. */
Test(shardhost_reset, lost_data_is_not_usable_beside_a_replica_that_has_it)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    reset_and_start(&cluster);
    cr_expect_eq(victim_extent(&cluster).usable.index, 0);
    cr_expect_eq(victim_extent(&cluster).newest.index, last);
    test_cluster_close(&cluster);
}

Test(shardhost_reset, lost_data_is_not_usable_once_a_salvage_has_found_it_corrupt)
{
    struct test_cluster cluster;
    (void)open_and_corrupt(&cluster);
    corrupt_table(&cluster.hosts[VICTIM]);
    sim_fs_remove(cluster.hosts[VICTIM].fake.fs, "raft");
    reset_and_start(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect_gt(victim_extent(&cluster).usable.index, 0);
    salvage_and_start(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(victim_extent(&cluster).usable.index, 0);
    cr_expect_gt(victim_extent(&cluster).newest.index, 0);
    test_cluster_close(&cluster);
}

/* A crash has interrupted the destruction of the replica. */
Test(shardhost_reset, a_salvage_takes_a_deleted_replica_from_the_lost_directory)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    reset_and_start(&cluster);
    test_cluster_kill(&cluster, VICTIM);
    char tree[64];
    replica_directory(cluster.hosts[VICTIM].shard, tree, sizeof tree);
    sim_fs_remove(cluster.hosts[VICTIM].fake.fs, tree);
    test_cluster_start(&cluster, VICTIM);
    cr_expect_null(victim_replica(&cluster));
    cr_expect_eq(victim_extent(&cluster).usable.index, last);
    salvage_and_start(&cluster);
    cr_expect_eq(last_index(&cluster), last);
    test_cluster_close(&cluster);
}

Test(shardhost_reset, determines_the_positions_of_lost_data_without_holding_its_commands)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    reset_and_start(&cluster);
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct remains remains;
    remains_init(&remains, &(struct remains_options){.context = victim_of(&cluster)->context,
                                                     .omit_commands = true});
    cr_assert_eq(remains_add_earlier_stores(&remains, LOST_DIRECTORY, &reason), NK_OK, "%s",
                 memory);
    const struct shard_remains *shard = &remains.shards[cluster.hosts[VICTIM].shard];
    cr_expect_eq(remains_last_position(shard).index, last);
    cr_expect_gt(shard->replay.count, 0);
    cr_expect_eq(shard->replay.payloads.size, 0);
    remains_deinit(&remains);
    test_cluster_close(&cluster);
}

/* The result is also that of a reset by version 0.11.0. */
Test(shardhost_reset, starts_empty_if_the_salvage_fails_and_can_be_salvaged_later)
{
    struct test_cluster cluster;
    raft_index last = open_and_corrupt(&cluster);
    struct sim_fs *fs = cluster.hosts[VICTIM].fake.fs;
    struct nk_buf registry = {0};
    sim_fs_read(fs, NK_REGISTRY_FILE, &registry);
    sim_fs_remove(fs, NK_REGISTRY_FILE);
    reset_and_start(&cluster);
    cr_expect_null(victim_replica(&cluster));
    sim_fs_put(fs, NK_REGISTRY_FILE, nk_buf_bytes(&registry));
    nk_buf_deinit(&registry);
    salvage_and_start(&cluster);
    cr_expect_eq(last_index(&cluster), last);
    test_cluster_close(&cluster);
}

static const struct nk_fs_ops *unmounted_ops;

static enum nk_err rename_unless_log(void *ctx, const char *from, const char *to)
{
    bool is_log = strcmp(from, "raft") == 0 || strncmp(from, "raft/", 5) == 0;
    return is_log ? NK_IO : unmounted_ops->rename(ctx, from, to);
}

Test(shardhost_reset, a_salvage_changes_nothing_if_the_log_is_a_mount_point)
{
    struct test_cluster cluster;
    (void)open_and_corrupt(&cluster);
    struct fake_env *fake = &cluster.hosts[VICTIM].fake;
    unmounted_ops = fake->env.fs.ops;
    struct nk_fs_ops ops = *unmounted_ops;
    ops.rename = rename_unless_log;
    fake->env.fs.ops = &ops;
    uint64_t used_bytes = sim_fs_used_bytes(fake->fs);
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf report = {0};
    cr_expect_eq(salvage_store(&fake->context, &report, &reason), NK_IO);
    cr_expect_not_null(strstr(memory, "mount point"), "%s", memory);
    cr_expect_eq(sim_fs_used_bytes(fake->fs), used_bytes);
    fake->env.fs.ops = unmounted_ops;
    test_cluster_close(&cluster);
}
