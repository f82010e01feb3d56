/* Checks that a replica has no directory until it applies a command, even if its log is
 * truncated. */

#include <criterion/criterion.h>

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"
#include "services/shardhost/maintenance/log_truncation.h"

TestSuite(shardhost_never_written, .timeout = 60);

#define DIRECTORY "lsm/shard-3"

static struct replica *replica_of(const struct test_host *node)
{
    const struct host *host = node->role;
    return host->by_shard[TEST_HOST_SHARD];
}

static uint64_t applied_index(const struct test_host *node)
{
    struct shardhost_replica replica;
    cr_assert(shardhost_inspect(node->role, TEST_HOST_SHARD, &replica));
    return replica.applied;
}

/* Makes the host drop every segment that it has written so far. */
static void truncate_log(struct test_host *node)
{
    struct host *host = node->role;
    raftlog_set_retained_max(host->log, 0);
    raftlog_close_segment(host->log);
    for (size_t i = 0; i < 4; i++) {
        log_truncation_request_flush(host);
        test_host_settle(node);
    }
    struct raftlog_location location;
    cr_assert_not(raftlog_find(host->log, TEST_HOST_SHARD, applied_index(node), &location));
}

static const char *get(struct test_host *node, const char *key)
{
    uint64_t id = test_host_send_get(node, key, "");
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
    return test_host_value(node, id);
}

static void put(struct test_host *node, const char *key, const char *value)
{
    uint64_t id = test_host_send_put(node, key, value);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
}

static void open_released(struct test_host *node)
{
    test_host_open(node);
    cr_assert_str_eq(get(node, "key"), "");
    truncate_log(node);
}

static void expect_never_written(const struct test_host *node)
{
    const struct replica *replica = replica_of(node);
    cr_expect_eq(replica->state, REPLICA_RUNNING);
    cr_expect_not(replica_is_written(replica));
    cr_expect_null(replica->metrics);
    cr_expect_not(sim_fs_exists(node->fake.fs, DIRECTORY));
    cr_expect_eq(nk_health_row(node->fake.context.health, TEST_HOST_SHARD)->status,
                 NK_SHARD_UNUSED);
}

/* Removes the directory of a stopped host. */
static void remove_tables(struct test_host *node)
{
    struct nk_fs fs = sim_fs_handle(node->fake.fs);
    struct lsm_options options = {.memtable_bytes = NK_MIB, .write_buffer_total_bytes = NK_MIB};
    struct lsm_engine *engine;
    lsm_engine_open(&fs, &options, &engine);
    cr_assert(sim_fs_exists(node->fake.fs, DIRECTORY));
    cr_assert_eq(lsm_remove(engine, DIRECTORY), NK_OK);
    lsm_engine_close(&engine);
}

Test(shardhost_never_written, log_truncation_and_restarts_create_no_directory)
{
    struct test_host node;
    open_released(&node);
    for (size_t round = 0; round < 3; round++) {
        uint64_t applied = applied_index(&node);
        test_host_restart(&node);
        cr_expect_str_eq(get(&node, "key"), "");
        cr_expect_gt(applied_index(&node), applied);
        if (round != 1) {
            truncate_log(&node);
        }
        expect_never_written(&node);
    }
    test_host_close(&node);
}

Test(shardhost_never_written, the_first_write_after_a_release_survives_restarts)
{
    struct test_host node;
    open_released(&node);
    put(&node, "key", "value");
    cr_expect(replica_is_written(replica_of(&node)));
    cr_expect_not_null(replica_of(&node)->metrics);
    test_host_restart(&node);
    cr_expect_str_eq(get(&node, "key"), "value");
    truncate_log(&node);
    cr_expect(sim_fs_exists(node.fake.fs, DIRECTORY));
    test_host_restart(&node);
    cr_expect_str_eq(get(&node, "key"), "value");
    test_host_close(&node);
}

Test(shardhost_never_written, power_loss_during_the_first_flush_loses_no_data)
{
    bool interrupted = true;
    for (uint64_t operations = 0; interrupted; operations++) {
        struct test_host node;
        open_released(&node);
        put(&node, "key", "value");
        struct host *host = node.role;
        raftlog_close_segment(host->log);
        log_truncation_request_flush(host);
        sim_fs_cut_power_after(node.fake.fs, operations);
        for (size_t i = 0; i < 4; i++) {
            test_host_tick(&node);
            (void)fake_env_run_jobs(&node.fake);
        }
        interrupted = sim_fs_power_cut_reached(node.fake.fs);
        test_host_kill(&node);
        struct nk_prng prng;
        nk_prng_init(&prng, operations);
        sim_fs_crash(node.fake.fs, &prng);
        const char *reason;
        cr_assert_eq(test_host_try_start(&node, &reason), NK_OK, "%s", reason);
        test_host_connect_gateway(&node);
        cr_expect_str_eq(get(&node, "key"), "value");
        cr_expect(interrupted || operations > 10);
        test_host_close(&node);
    }
}

Test(shardhost_never_written, a_missing_directory_of_a_written_replica_is_corruption)
{
    struct test_host node;
    open_released(&node);
    put(&node, "key", "value");
    truncate_log(&node);
    test_host_kill(&node);
    remove_tables(&node);
    const char *reason;
    cr_assert_eq(test_host_try_start(&node, &reason), NK_OK, "%s", reason);
    cr_expect_eq(replica_of(&node)->state, REPLICA_QUARANTINED);
    cr_expect(replica_is_written(replica_of(&node)));
    test_host_close(&node);
}

Test(shardhost_never_written, corrupt_tables_are_rebuilt_if_the_log_has_every_command)
{
    struct test_host node;
    open_released(&node);
    put(&node, "key", "value");
    lsm_request_flush(replica_of(&node)->db);
    test_host_settle(&node);
    test_host_kill(&node);
    sim_fs_put(node.fake.fs, DIRECTORY "/manifest", nk_bytes_of_string("corrupt"));
    const char *reason;
    cr_assert_eq(test_host_try_start(&node, &reason), NK_OK, "%s", reason);
    test_host_connect_gateway(&node);
    cr_expect_str_eq(get(&node, "key"), "value");
    test_host_close(&node);
}

Test(shardhost_never_written, admin_requests_create_no_directory)
{
    static const Norikv__Internal__V1__ShardOp ops[] = {
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_FLUSH,
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_COMPACT,
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TAKE_CHECKPOINT,
    };
    struct test_host node;
    open_released(&node);
    Norikv__Internal__V1__StorageRequest request = NORIKV__INTERNAL__V1__STORAGE_REQUEST__INIT;
    request.operation = 1;
    request.index = applied_index(&node);
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        uint64_t id = test_host_send_message(&node, ops[i], &request.base);
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, id), NK_OK);
    }
    fake_env_advance(&node.fake, 600 * 1000);
    test_host_settle(&node);
    expect_never_written(&node);
    test_host_close(&node);
}

/* Stops host 2, appends entries that are not commands, and removes those entries from the memory
 * and the logs of the other hosts, so that host 2 needs a snapshot. */
static void open_with_lagging_follower(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    test_cluster_run(cluster, 200);
    test_cluster_kill(cluster, 2);
    for (size_t round = 0; round < 2; round++) {
        for (size_t at = 0; at < 2; at++) {
            truncate_log(&cluster->hosts[at]);
            test_cluster_kill(cluster, at);
            test_cluster_start(cluster, at);
        }
        (void)test_cluster_leader(cluster, 5000);
        test_cluster_run(cluster, 200);
    }
}

static void rejoin(struct test_cluster *cluster)
{
    test_cluster_start(cluster, 2);
    test_cluster_run(cluster, 1000);
    struct host *host = cluster->hosts[2].role;
    cr_expect_eq(nk_counter_get(&host->metrics.installed_checkpoints), 1);
    cr_expect_eq(applied_index(&cluster->hosts[2]), applied_index(&cluster->hosts[0]));
}

static void expect_write_reaches_follower_after_restart(struct test_cluster *cluster)
{
    test_cluster_kill(cluster, 2);
    test_cluster_start(cluster, 2);
    cr_assert_eq(test_cluster_put(cluster, test_cluster_leader(cluster, 5000), "key", "value"),
                 NK_OK);
    test_cluster_run(cluster, 1000);
    cr_expect_str_eq(test_cluster_get(cluster, 2, "key", "stale_ok"), "value");
}

Test(shardhost_never_written, a_snapshot_is_installed_without_files)
{
    struct test_cluster cluster;
    open_with_lagging_follower(&cluster);
    rejoin(&cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        expect_never_written(&cluster.hosts[at]);
    }
    cr_expect_not(sim_fs_exists(cluster.hosts[2].fake.fs, "fetched"));
    expect_write_reaches_follower_after_restart(&cluster);
    test_cluster_close(&cluster);
}

Test(shardhost_never_written, a_checkpoint_needs_no_flush_for_entries_without_records)
{
    struct test_host node;
    open_released(&node);
    put(&node, "key", "value");
    truncate_log(&node);
    test_host_restart(&node);
    cr_assert_str_eq(get(&node, "key"), "value");
    cr_assert_lt(lsm_durable(replica_of(&node)->db).index, applied_index(&node));
    struct lsm_checkpoint *checkpoint = replica_begin_checkpoint(replica_of(&node));
    struct lsm_sequence position;
    struct nk_bytes state;
    lsm_checkpoint_applied(checkpoint, &position, &state);
    cr_expect_eq(position.index, applied_index(&node));
    lsm_checkpoint_end(&checkpoint);
    test_host_close(&node);
}
