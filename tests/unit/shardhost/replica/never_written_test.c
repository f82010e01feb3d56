/* Replicas that have never applied a command have no directory, whatever happens to their log. */

#include <criterion/criterion.h>

#include "common/service/cluster_registry.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/trio.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/catchup/snapshot_budget.h"

TestSuite(shardhost_never_written, .timeout = 60);

#define DIRECTORY   "lsm/shard-3"
#define VERSION_0_5 ((uint32_t)0x000500)

static struct replica *replica_of(const struct hosting *hosting)
{
    const struct host *host = hosting->role;
    return host->by_id[HOSTING_SHARD];
}

static uint64_t applied_index(const struct hosting *hosting)
{
    struct shardhost_replica replica;
    cr_assert(shardhost_inspect(hosting->role, HOSTING_SHARD, &replica));
    return replica.applied;
}

/* Overrides the cluster version that the host knows. */
static void set_cluster_version(struct hosting *hosting, uint32_t version)
{
    const struct host *host = hosting->role;
    struct nk_cluster_member self = *nk_member_self(host->member);
    self.cluster_version = version;
    nk_member_change(host->member, &self);
}

/* Makes the host drop every segment that it has written so far. */
static void truncate_log(struct hosting *hosting)
{
    struct host *host = hosting->role;
    raftlog_set_retained_max(host->log, 0);
    raftlog_close_segment(host->log);
    for (size_t i = 0; i < 4; i++) {
        log_truncation_request_flush(host);
        hosting_settle(hosting);
    }
    struct raftlog_location place;
    cr_assert_not(raftlog_find(host->log, HOSTING_SHARD, applied_index(hosting), &place));
}

static const char *get(struct hosting *hosting, const char *key)
{
    uint64_t id = hosting_send_get(hosting, key, "");
    hosting_settle(hosting);
    cr_assert_eq(hosting_err(hosting, id), NK_OK);
    return hosting_value(hosting, id);
}

static void put(struct hosting *hosting, const char *key, const char *value)
{
    uint64_t id = hosting_send_put(hosting, key, value);
    hosting_settle(hosting);
    cr_assert_eq(hosting_err(hosting, id), NK_OK);
}

static void restart(struct hosting *hosting)
{
    hosting_restart(hosting);
    set_cluster_version(hosting, NK_REGISTRY_SINCE_VERSION);
}

static void open_released(struct hosting *hosting)
{
    hosting_open(hosting);
    set_cluster_version(hosting, NK_REGISTRY_SINCE_VERSION);
    cr_assert_str_eq(get(hosting, "key"), "");
    truncate_log(hosting);
}

static void expect_never_written(const struct hosting *hosting)
{
    const struct replica *replica = replica_of(hosting);
    cr_expect_eq(replica->state, REPLICA_RUNNING);
    cr_expect_not(replica_is_written(replica));
    cr_expect_null(replica->metrics);
    cr_expect_not(sim_fs_exists(hosting->fake.fs, DIRECTORY));
    cr_expect_eq(nk_health_row(hosting->fake.context.health, HOSTING_SHARD)->status,
                 NK_SHARD_UNUSED);
}

/* Removes the directory of a stopped host. */
static void remove_tables(struct hosting *hosting)
{
    struct nk_fs fs = sim_fs_handle(hosting->fake.fs);
    struct lsm_options options = {.memtable_bytes = NK_MIB, .write_buffer_total_bytes = NK_MIB};
    struct lsm_engine *engine;
    lsm_engine_open(&fs, &options, &engine);
    cr_assert(sim_fs_exists(hosting->fake.fs, DIRECTORY));
    cr_assert_eq(lsm_remove(engine, DIRECTORY), NK_OK);
    lsm_engine_close(&engine);
}

Test(shardhost_never_written, log_truncation_and_restarts_create_no_directory)
{
    struct hosting hosting;
    open_released(&hosting);
    for (size_t round = 0; round < 3; round++) {
        uint64_t applied = applied_index(&hosting);
        restart(&hosting);
        cr_expect_str_eq(get(&hosting, "key"), "");
        cr_expect_gt(applied_index(&hosting), applied);
        if (round != 1) {
            truncate_log(&hosting);
        }
        expect_never_written(&hosting);
    }
    hosting_close(&hosting);
}

Test(shardhost_never_written, the_first_write_after_a_release_survives_restarts)
{
    struct hosting hosting;
    open_released(&hosting);
    put(&hosting, "key", "value");
    cr_expect(replica_is_written(replica_of(&hosting)));
    cr_expect_not_null(replica_of(&hosting)->metrics);
    restart(&hosting);
    cr_expect_str_eq(get(&hosting, "key"), "value");
    truncate_log(&hosting);
    cr_expect(sim_fs_exists(hosting.fake.fs, DIRECTORY));
    restart(&hosting);
    cr_expect_str_eq(get(&hosting, "key"), "value");
    hosting_close(&hosting);
}

Test(shardhost_never_written, a_power_loss_during_the_first_flush_loses_nothing)
{
    bool interrupted = true;
    for (uint64_t operations = 0; interrupted; operations++) {
        struct hosting hosting;
        open_released(&hosting);
        put(&hosting, "key", "value");
        struct host *host = hosting.role;
        raftlog_close_segment(host->log);
        log_truncation_request_flush(host);
        sim_fs_cut_power_after(hosting.fake.fs, operations);
        for (size_t i = 0; i < 4; i++) {
            hosting_tick(&hosting);
            (void)fake_env_run_jobs(&hosting.fake);
        }
        interrupted = sim_fs_power_missed(hosting.fake.fs);
        hosting_kill(&hosting);
        struct nk_prng prng;
        nk_prng_init(&prng, operations);
        sim_fs_crash(hosting.fake.fs, &prng);
        const char *reason;
        cr_assert_eq(hosting_try_start(&hosting, &reason), NK_OK, "%s", reason);
        hosting_meet(&hosting);
        cr_expect_str_eq(get(&hosting, "key"), "value");
        cr_expect(interrupted || operations > 10);
        hosting_close(&hosting);
    }
}

Test(shardhost_never_written, a_missing_directory_of_a_written_replica_is_corruption)
{
    struct hosting hosting;
    open_released(&hosting);
    put(&hosting, "key", "value");
    truncate_log(&hosting);
    hosting_kill(&hosting);
    remove_tables(&hosting);
    const char *reason;
    cr_assert_eq(hosting_try_start(&hosting, &reason), NK_OK, "%s", reason);
    cr_expect_eq(replica_of(&hosting)->state, REPLICA_QUARANTINED);
    cr_expect(replica_is_written(replica_of(&hosting)));
    hosting_close(&hosting);
}

Test(shardhost_never_written, corrupt_tables_are_rebuilt_if_the_log_has_every_command)
{
    struct hosting hosting;
    open_released(&hosting);
    put(&hosting, "key", "value");
    lsm_request_flush(replica_of(&hosting)->db);
    hosting_settle(&hosting);
    hosting_kill(&hosting);
    sim_fs_put(hosting.fake.fs, DIRECTORY "/manifest", nk_bytes_of_string("corrupt"));
    const char *reason;
    cr_assert_eq(hosting_try_start(&hosting, &reason), NK_OK, "%s", reason);
    hosting_meet(&hosting);
    cr_expect_str_eq(get(&hosting, "key"), "value");
    hosting_close(&hosting);
}

Test(shardhost_never_written, admin_requests_create_no_directory)
{
    static const Norikv__Internal__V1__ShardOp ops[] = {
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_FLUSH,
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_COMPACT,
        NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TAKE_CHECKPOINT,
    };
    struct hosting hosting;
    open_released(&hosting);
    Norikv__Internal__V1__TreeRequest request = NORIKV__INTERNAL__V1__TREE_REQUEST__INIT;
    request.operation = 1;
    request.index = applied_index(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        uint64_t id = hosting_send_message(&hosting, ops[i], &request.base);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_err(&hosting, id), NK_OK);
    }
    fake_env_advance(&hosting.fake, 600 * 1000);
    hosting_settle(&hosting);
    expect_never_written(&hosting);
    hosting_close(&hosting);
}

/* Stops host 2, appends entries that are not commands, and removes those entries from the memory
 * and the logs of the other hosts, so that host 2 needs a snapshot. */
static void open_with_lagging_follower(struct trio *trio, uint32_t version)
{
    trio_open(trio);
    trio_run(trio, 200);
    trio_kill(trio, 2);
    for (size_t round = 0; round < 2; round++) {
        for (size_t at = 0; at < 2; at++) {
            set_cluster_version(&trio->hosts[at], version);
            truncate_log(&trio->hosts[at]);
            trio_kill(trio, at);
            trio_start(trio, at);
            set_cluster_version(&trio->hosts[at], version);
        }
        (void)trio_leader(trio, 5000);
        trio_run(trio, 200);
    }
}

static void rejoin(struct trio *trio, uint32_t version)
{
    trio_start(trio, 2);
    set_cluster_version(&trio->hosts[2], version);
    trio_run(trio, 1000);
    struct host *host = trio->hosts[2].role;
    cr_expect_eq(nk_counter_get(&host->metrics.installed_checkpoints), 1);
    cr_expect_eq(applied_index(&trio->hosts[2]), applied_index(&trio->hosts[0]));
}

static void expect_write_reaches_follower_after_restart(struct trio *trio)
{
    trio_kill(trio, 2);
    trio_start(trio, 2);
    cr_assert_eq(trio_put(trio, trio_leader(trio, 5000), "key", "value"), NK_OK);
    trio_run(trio, 1000);
    cr_expect_str_eq(trio_get(trio, 2, "key", "stale_ok"), "value");
}

Test(shardhost_never_written, a_snapshot_is_installed_without_files)
{
    struct trio trio;
    open_with_lagging_follower(&trio, NK_REGISTRY_SINCE_VERSION);
    rejoin(&trio, NK_REGISTRY_SINCE_VERSION);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        expect_never_written(&trio.hosts[at]);
    }
    cr_expect_not(sim_fs_exists(trio.hosts[2].fake.fs, "pulled"));
    expect_write_reaches_follower_after_restart(&trio);
    trio_close(&trio);
}

Test(shardhost_never_written, a_follower_that_cannot_skip_fetches_a_manifest)
{
    struct trio trio;
    open_with_lagging_follower(&trio, NK_REGISTRY_SINCE_VERSION);
    rejoin(&trio, VERSION_0_5);
    expect_never_written(&trio.hosts[0]);
    expect_never_written(&trio.hosts[1]);
    cr_expect(sim_fs_exists(trio.hosts[2].fake.fs, DIRECTORY));
    expect_write_reaches_follower_after_restart(&trio);
    trio_close(&trio);
}

Test(shardhost_never_written, before_version_0_6_a_release_requires_a_flush)
{
    struct trio trio;
    open_with_lagging_follower(&trio, VERSION_0_5);
    cr_expect(sim_fs_exists(trio.hosts[0].fake.fs, DIRECTORY));
    cr_expect(replica_is_written(replica_of(&trio.hosts[0])));
    rejoin(&trio, VERSION_0_5);
    trio_close(&trio);
}

Test(shardhost_never_written, a_checkpoint_needs_no_flush_for_entries_without_records)
{
    struct hosting hosting;
    open_released(&hosting);
    put(&hosting, "key", "value");
    truncate_log(&hosting);
    restart(&hosting);
    cr_assert_str_eq(get(&hosting, "key"), "value");
    cr_assert_lt(lsm_durable(replica_of(&hosting)->db).index, applied_index(&hosting));
    struct lsm_checkpoint *checkpoint = replica_begin_checkpoint(replica_of(&hosting));
    struct lsm_sequence position;
    struct nk_bytes state;
    lsm_checkpoint_applied(checkpoint, &position, &state);
    cr_expect_eq(position.index, applied_index(&hosting));
    lsm_checkpoint_end(&checkpoint);
    hosting_close(&hosting);
}

Test(shardhost_snapshot_budget, admits_many_small_snapshots_but_few_large_ones)
{
    static const struct {
        uint64_t size_bytes;
        size_t admitted;
    } cases[] = {{2 * NK_KIB, SNAPSHOT_COUNT_MAX}, {NK_MIB, 64}, {NK_GIB, 4}, {0, 4}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct snapshot_budget budget = {0};
        uint64_t charge = 0;
        while (snapshot_budget_admits(&budget, 64 * NK_MIB)) {
            charge = snapshot_budget_acquire(&budget, cases[i].size_bytes);
        }
        cr_expect_eq(budget.count, cases[i].admitted);
        snapshot_budget_release(&budget, &charge);
        snapshot_budget_release(&budget, &charge);
        cr_expect_eq(budget.count, cases[i].admitted - 1);
        cr_expect(snapshot_budget_admits(&budget, 64 * NK_MIB));
    }
}
