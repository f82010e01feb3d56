/* Tests how a shardhost serves and maintains keyspaces. The requests themselves are tested in
 * engine/kv/keyspace_test.c. */

#include <criterion/criterion.h>

#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/engine/lsm/db.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/replica/replica.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

TestSuite(shardhost_keyspace, .timeout = 120);

#define OP(name)   NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_##name
#define WRITE(...) test_write_txn(TEST_OPS(__VA_ARGS__))
#define READ(...)  test_read_txn(TEST_OPS(__VA_ARGS__))

static uint64_t send_write(struct test_host *node, write_message *request)
{
    request->keyspace = test_host_key(node, "default");
    return test_host_send_message(node, OP(WRITE), &request->base);
}

static uint64_t send_read(struct test_host *node, read_message *request)
{
    request->keyspace = test_host_key(node, "default");
    bool is_poll = request->query_case == KEYSPACE_QUERY(EVENTS);
    return test_host_send_message(node, is_poll ? OP(POLL) : OP(READ), &request->base);
}

static const response_message *response_of(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK, "%s", test_host_reply(node, id)->message);
    return test_keyspace_unpack(nk_bytes_of_binary(test_host_reply(node, id)->response));
}

static const char *result_of(struct test_host *node, uint64_t id)
{
    return test_keyspace_format(response_of(node, id));
}

/* Runs a single host until it is idle, and returns the result of a request. */
static const char *await_result(struct test_host *node, uint64_t id)
{
    test_host_settle(node);
    return result_of(node, id);
}

static void run_for(struct test_host *node, uint64_t span_ms)
{
    for (uint64_t i = 0; i < span_ms / 100; i++) {
        fake_env_advance(&node->fake, 100);
        test_host_settle(node);
    }
}

/* Stores a=1 and b=2 at revision 3. The review of keyspaces reads their first records after a
 * restart, so large values separate these two from the cached blocks. */
static void open_cold_keyspace(struct test_host *node)
{
    test_host_open_cold(node);
    const char *large = test_host_long_value();
    (void)send_write(node, WRITE({.put = "0", .value = large}, {.put = "1", .value = large}));
    (void)send_write(node, WRITE({.put = "a", .value = "1"}, {.put = "b", .value = "2"}));
    (void)send_write(node, WRITE({.put = "0", .value = large}, {.put = "1", .value = large}));
    (void)test_host_put_many(node, 8);
    test_host_restart_cold(node);
}

Test(shardhost_keyspace, a_cold_keyspace_is_read_and_written_without_blocking_the_event_loop)
{
    struct test_host node;
    open_cold_keyspace(&node);
    cr_expect_str_eq(await_result(&node, send_read(&node, READ({.get = "a", .end = ""}))),
                     "4: [a=1@3 b=2@3]");
    cr_expect_eq(node.tables.loop_calls, 0);
    cr_expect_gt(node.tables.worker_calls, 0);
    test_host_restart_cold(&node);
    write_message *write = WRITE({.put = "a"}, {.remove = "b", .end = ""});
    cr_expect_str_eq(await_result(&node, send_write(&node, write)), "5: -1");
    cr_expect_eq(node.tables.loop_calls, 0);
    cr_expect_gt(node.tables.worker_calls, 0);
    test_host_close(&node);
}

Test(shardhost_keyspace, rejects_the_keyspaces_of_other_shards)
{
    struct test_host node;
    test_host_open(&node);
    write_message *write = WRITE({.put = "a", .value = "1"});
    read_message *read = test_read_status();
    write->keyspace = read->keyspace = test_host_key(&node, "default");
    uint32_t shards[] = {TEST_HOST_SHARD + 1, node.fake.config.cluster.total_shards};
    for (size_t i = 0; i < NK_COUNT_OF(shards); i++) {
        node.shard = shards[i];
        uint64_t ids[] = {test_host_send_message(&node, OP(WRITE), &write->base),
                          test_host_send_message(&node, OP(READ), &read->base)};
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, ids[0]), NK_INVALID);
        cr_expect_eq(test_host_err(&node, ids[1]), NK_INVALID);
    }
    test_host_close(&node);
}

Test(shardhost_keyspace, holds_a_poll_until_there_is_an_event_or_the_time_has_passed)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t next = send_read(&node, test_read_events(2, 500));
    uint64_t later = send_read(&node, test_read_events(3, 500));
    uint64_t longest = send_read(&node, test_read_events(3, UINT32_MAX));
    uint64_t canceled = send_read(&node, test_read_events(2, 500));
    test_host_cancel(&node, &canceled, 1);
    (void)test_host_send_put(&node, "native", "1");
    (void)await_result(&node, send_write(&node, test_write_grant(1, 100)));
    cr_expect_null(test_host_reply(&node, next));
    (void)send_write(&node, WRITE({.put = "a", .value = "1"}));
    cr_expect_str_eq(await_result(&node, next), "2: a=1@2");
    run_for(&node, 400);
    cr_expect_null(test_host_reply(&node, later));
    run_for(&node, 100);
    cr_expect_str_eq(result_of(&node, later), "2:");
    cr_expect_null(test_host_reply(&node, longest));
    run_for(&node, 300);
    cr_expect_str_eq(result_of(&node, longest), "2:");
    cr_expect_null(test_host_reply(&node, canceled));
    test_host_close(&node);
}

Test(shardhost_keyspace, an_idle_leader_revokes_leases_and_collects_history)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.config.etcd.history_ms = 5000;
    (void)send_write(&node, test_write_grant(1, 12));
    (void)await_result(&node, send_write(&node, WRITE({.put = "a", .value = "1", .lease = 1})));
    run_for(&node, 11900);
    cr_expect_str_eq(await_result(&node, send_read(&node, READ({.get = "a"}))), "2: [a=1@2]");
    run_for(&node, 700);
    cr_expect_str_eq(await_result(&node, send_read(&node, test_read_events(3, 0))), "3: a@3<a=1@2");
    run_for(&node, 2 * KV_COLLECTION_DELAY_MS);
    cr_expect_str_eq(await_result(&node, send_read(&node, test_read_events(2, 0))), "COMPACTED");
    test_host_close(&node);
}

static const response_message *cluster_response(struct test_cluster *cluster, size_t at,
                                                uint64_t id)
{
    test_cluster_run(cluster, 100);
    return response_of(&cluster->hosts[at], id);
}

Test(shardhost_keyspace, a_follower_redirects_the_stale_reads_of_version_0_11)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)cluster_response(&cluster, 0,
                           send_write(&cluster.hosts[0], WRITE({.put = "a", .value = "1"})));
    test_cluster_run(&cluster, 500);
    struct test_host *follower = &cluster.hosts[1];
    read_message *request = READ({.get = "a"});
    request->keyspace = test_host_key(follower, "default");
    struct nk_buf bytes = {0};
    nk_pack(&request->base, &bytes);
    static const uint8_t any_replica[] = {2 << 3, true};
    nk_buf_append(&bytes, nk_bytes_of(any_replica, sizeof any_replica));
    uint64_t ids[] = {test_host_send(&cluster.hosts[0], OP(READ), nk_buf_bytes(&bytes)),
                      test_host_send(follower, OP(READ), nk_buf_bytes(&bytes))};
    test_cluster_run(&cluster, 100);
    cr_expect_str_eq(result_of(&cluster.hosts[0], ids[0]), "2: [a=1@2]");
    cr_expect_eq(test_host_err(follower, ids[1]), NK_NOT_LEADER);
    nk_buf_deinit(&bytes);
    test_cluster_close(&cluster);
}

static write_message *delete_or_put(void)
{
    return WRITE({.compare = "a", .value = "1"}, {.guard = 1, .remove = "a"},
                 {.guard = -1, .put = "a", .value = "2"});
}

/* Gives the disk a size of 32 MiB, of which 4 MiB are reserved, and has it measured. */
static void limit_free_space(struct test_host *node, uint64_t free_bytes)
{
    uint64_t limit_bytes = sim_fs_used_bytes(node->fake.fs) + free_bytes;
    sim_fs_limit_space(node->fake.fs, limit_bytes);
    sim_fs_set_foreign_bytes(node->fake.fs, 32 * NK_MIB - limit_bytes);
    run_for(node, 1100);
}

/* The margin for writes is 1 MiB. */
Test(shardhost_keyspace, an_import_leaves_the_last_space_to_the_clients)
{
    struct test_host node;
    test_host_open_leading(&node);
    limit_free_space(&node, 4 * NK_MIB + NK_MIB / 2);
    Norikv__Internal__V1__KeyspaceChunk chunk = NORIKV__INTERNAL__V1__KEYSPACE_CHUNK__INIT;
    chunk.revision = 1;
    write_message import = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    import.command_case = KEYSPACE_COMMAND(CHUNK);
    import.chunk = &chunk;
    import.copy_id = 1;
    static const enum nk_err errors[] = {NK_BUSY, NK_CONFLICT};
    for (size_t i = 0; i < NK_COUNT_OF(errors); i++) {
        uint64_t id = send_write(&node, &import);
        run_for(&node, 2000);
        cr_expect_eq(test_host_err(&node, id), errors[i]);
    }
    cr_expect_str_eq(await_result(&node, send_write(&node, WRITE({.put = "a", .value = "1"}))),
                     "2:");
    test_host_close(&node);
}

Test(shardhost_keyspace, only_the_selected_puts_fail_on_full_disks)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)cluster_response(&cluster, 0,
                           send_write(&cluster.hosts[0], WRITE({.put = "a", .value = "1"})));
    const char *results[] = {"3: then -1", "NO_SPACE", "4:"};
    for (size_t i = 0; i < NK_COUNT_OF(results); i++) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            test_cluster_limit_disk(&cluster, at, i < 2 ? 75 : TEST_CLUSTER_NO_LIMIT);
        }
        test_cluster_run(&cluster, 3000);
        size_t at = test_cluster_leader(&cluster, 1000);
        uint64_t id = send_write(&cluster.hosts[at], delete_or_put());
        cr_expect_str_eq(test_keyspace_format(cluster_response(&cluster, at, id)), results[i]);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_keyspace, a_lease_is_renewed_on_full_disks)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)cluster_response(&cluster, 0, send_write(&cluster.hosts[0], test_write_grant(1, 6)));
    (void)cluster_response(
        &cluster, 0, send_write(&cluster.hosts[0], WRITE({.put = "a", .value = "1", .lease = 1})));
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_limit_disk(&cluster, at, 75);
    }
    size_t at;
    for (size_t i = 0; i < 10; i++) {
        test_cluster_run(&cluster, 3000);
        at = test_cluster_leader(&cluster, 1000);
        write_message *renewal = test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), 1);
        uint64_t id = send_write(&cluster.hosts[at], renewal);
        cr_assert_str_eq(test_keyspace_format(cluster_response(&cluster, at, id)), "2:");
    }
    uint64_t id = send_write(&cluster.hosts[at], test_write_grant(2, 6));
    cr_expect_str_eq(test_keyspace_format(cluster_response(&cluster, at, id)), "NO_SPACE");
    id = send_read(&cluster.hosts[at], READ({.get = "a"}));
    cr_expect_str_eq(test_keyspace_format(cluster_response(&cluster, at, id)), "2: [a=1@2]");
    test_cluster_close(&cluster);
}

Test(shardhost_keyspace, compacted_history_is_collected_early_only_if_the_disks_lack_space)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *first = &cluster.hosts[0];
    for (size_t i = 0; i < 3; i++) {
        (void)cluster_response(&cluster, 0, send_write(first, WRITE({.put = "a", .value = "1"})));
    }
    (void)cluster_response(&cluster, 0,
                           send_write(first, test_write_number(KEYSPACE_COMMAND(COMPACT), 4)));
    for (size_t is_full = 0; is_full < 2; is_full++) {
        test_cluster_limit_disk(&cluster, 2, is_full ? 75 : TEST_CLUSTER_NO_LIMIT);
        test_cluster_run(&cluster, 4000);
        uint64_t id = send_read(first, test_read_events(2, 0));
        const char *result = test_keyspace_format(cluster_response(&cluster, 0, id));
        cr_expect_eq(strcmp(result, "COMPACTED") == 0, is_full, "%s", result);
    }
    test_cluster_close(&cluster);
}

static uint64_t count_keyspace_records(struct test_host *node)
{
    struct kv_reader reader;
    kv_reader_acquire(((struct host *)node->role)->by_shard[node->shard]->kv, &reader);
    uint64_t count = reader.keyspaces.record_count;
    kv_reader_release(&reader);
    return count;
}

Test(shardhost_keyspace, a_deleted_keyspace_is_purged_at_once)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)await_result(&node, send_write(&node, WRITE({.put = "a", .value = "1"})));
    run_for(&node, 2000);
    write_message drop = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    drop.command_case = KEYSPACE_COMMAND(DROP);
    drop.drop = true;
    (void)await_result(&node, send_write(&node, &drop));
    run_for(&node, 500);
    cr_expect_eq(count_keyspace_records(&node), 1);
    test_host_close(&node);
}

Test(shardhost_keyspace, a_restart_does_not_turn_compacted_history_into_a_full_disk)
{
    struct test_host node;
    test_host_open_leading(&node);
    for (size_t i = 0; i < 3; i++) {
        (void)await_result(&node, send_write(&node, WRITE({.put = "a", .value = "1"})));
    }
    (void)await_result(&node, send_write(&node, test_write_number(KEYSPACE_COMMAND(COMPACT), 4)));
    lsm_request_flush(((struct host *)node.role)->by_shard[node.shard]->db);
    run_for(&node, 200);
    test_host_restart(&node);
    cr_expect_gt(((struct host *)node.role)->disk.usage.uninspected_bytes, 0);
    test_host_close(&node);
}

/* A watch that keeps up is still one poll behind when a client compacts the newest revision. */
Test(shardhost_keyspace, an_early_collection_waits_for_the_requests_in_progress)
{
    struct test_host node;
    test_host_open_leading(&node);
    for (size_t i = 0; i < 3; i++) {
        (void)await_result(&node, send_write(&node, WRITE({.put = "a", .value = "1"})));
    }
    limit_free_space(&node, 3 * NK_MIB);
    (void)await_result(&node, send_write(&node, test_write_number(KEYSPACE_COMMAND(COMPACT), 4)));
    for (size_t is_late = 0; is_late < 2; is_late++) {
        run_for(&node, KV_EARLY_COLLECTION_DELAY_MS - 200);
        const char *result = await_result(&node, send_read(&node, test_read_events(2, 0)));
        cr_expect_eq(strcmp(result, "COMPACTED") == 0, is_late, "%s", result);
    }
    test_host_close(&node);
}

/* ---- Large deletions ---- */

/* Puts `count` keys that start with "n" and have `lease`, in one revision for every thousand. */
static void send_puts(struct test_host *node, size_t count, int64_t lease)
{
    static struct test_op ops[1000];
    for (size_t i = 0; i < count; i++) {
        ops[i % 1000] = (struct test_op){
            .put = test_keyspace_printf("n%05zu", i), .value = "v", .lease = lease};
        if (i % 1000 == 999 || i == count - 1) {
            (void)send_write(node, test_write_txn(ops, i % 1000 + 1));
        }
    }
}

static uint64_t send_deletion(struct test_host *node)
{
    write_message *deletion = WRITE({.remove = "n", .end = "o"});
    deletion->step_keys = node->fake.config.limits.step_keys;
    return send_write(node, deletion);
}

Test(shardhost_keyspace, the_writes_behind_a_deletion_follow_it)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.limits.step_keys = 2;
    node.timeout_ms = 10000;
    send_puts(&node, 100, 0);
    run_for(&node, 100);
    uint64_t deletion = send_deletion(&node);
    uint64_t put = send_write(&node, WRITE({.put = "n00050", .value = "w"}));
    run_for(&node, 10000);
    cr_expect_str_eq(result_of(&node, deletion), "3: -100");
    cr_expect_str_eq(result_of(&node, put), "4:");
    cr_expect_str_eq(await_result(&node, send_read(&node, READ({.get = "n", .end = ""}))),
                     "4: [n00050=w@4]");
    test_host_close(&node);
}

Test(shardhost_keyspace, a_deletion_is_rejected_if_its_events_would_fill_the_disk)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.timeout_ms = 10000;
    send_puts(&node, 20000, 0);
    run_for(&node, 2000);
    for (size_t fits = 0; fits < 2; fits++) {
        limit_free_space(&node, (fits ? 20 : 2) * NK_MIB);
        uint64_t id = send_deletion(&node);
        run_for(&node, 3000);
        cr_expect_str_eq(result_of(&node, id), fits ? "22: -20000" : "NO_SPACE");
    }
    test_host_close(&node);
}

static void run_one_tick(struct test_host *node)
{
    fake_env_advance(&node->fake, 1);
    (void)fake_env_run_jobs(&node->fake);
    test_host_tick(node);
}

/* Starts a deletion of ten steps, and returns its ID. */
static uint64_t start_deletion(struct test_host *node)
{
    test_host_open(node);
    node->fake.config.lsm.memtable_bytes = 8 * NK_MIB;
    sim_fs_limit_space(node->fake.fs, 4096 * NK_MIB);
    test_host_restart(node);
    node->timeout_ms = 60000;
    send_puts(node, 10 * node->fake.config.limits.step_keys, 0);
    run_for(node, 5000);
    uint64_t deletion = send_deletion(node);
    while (nk_counter_get(&((struct host *)node->role)->metrics.deletion_steps) == 0) {
        run_one_tick(node);
    }
    return deletion;
}

Test(shardhost_keyspace, a_deletion_shares_a_throttled_engine_with_other_keyspaces)
{
    struct test_host node;
    uint64_t deletion = start_deletion(&node);
    struct host *host = node.role;
    host->engine->debt_bytes += 100 * node.fake.config.lsm.memtable_bytes;
    for (size_t i = 0; i < 5; i++) {
        run_one_tick(&node);
    }
    uint64_t steps = nk_counter_get(&host->metrics.deletion_steps);
    write_message *request = WRITE({.put = "a", .value = "1"});
    request->keyspace = test_host_key(&node, "neighbor");
    uint64_t put = test_host_send_message(&node, OP(WRITE), &request->base);
    cr_assert_eq(host->pending.deferred.count, 0);
    while (test_host_reply(&node, put) == NULL) {
        run_one_tick(&node);
    }
    cr_expect_leq(nk_counter_get(&host->metrics.deletion_steps), steps + 1);
    cr_expect_null(test_host_reply(&node, deletion));
    test_host_close(&node);
}

/* Native writes fill every group commit. */
Test(shardhost_keyspace, a_bulk_load_does_not_stop_a_deletion)
{
    struct test_host node;
    uint64_t deletion = start_deletion(&node);
    node.fake.config.memory.pending_bytes = 4 * NK_MIB;
    node.shard++;
    for (size_t i = 0; i < 60 && test_host_reply(&node, deletion) == NULL; i++) {
        for (size_t k = 0; k < 16; k++) {
            (void)test_host_send_put(&node, "k", test_host_large_value() + 15 * (NK_MIB / 16));
        }
        run_one_tick(&node);
    }
    cr_expect_str_eq(result_of(&node, deletion), "23: -20480");
    test_host_close(&node);
}

Test(shardhost_keyspace, a_large_lease_expires_only_once_its_events_fit_on_disk)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.timeout_ms = 10000;
    (void)send_write(&node, test_write_grant(1, 5));
    (void)send_write(&node, test_write_grant(2, 5));
    (void)send_write(&node, WRITE({.put = "lock", .value = "1", .lease = 2}));
    send_puts(&node, 20000, 1);
    run_for(&node, 1000);
    for (size_t fits = 0; fits < 2; fits++) {
        limit_free_space(&node, (fits ? 20 : 2) * NK_MIB);
        run_for(&node, 12000);
        uint64_t id = send_read(&node, test_read_status());
        test_host_settle(&node);
        cr_expect_eq(response_of(&node, id)->status->keys, fits ? 0 : 20000);
    }
    test_host_close(&node);
}

/* The drop waits on the first leader, which then transfers its leadership. */
Test(shardhost_keyspace, the_next_leader_completes_a_deletion)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *first = &cluster.hosts[0];
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.limits.step_keys = 2;
        cluster.hosts[at].timeout_ms = 20000;
    }
    send_puts(first, 1000, 0);
    test_cluster_run(&cluster, 100);
    uint64_t deletion = send_deletion(first);
    uint64_t drop = send_write(first, test_write_number(KEYSPACE_COMMAND(DROP), 1));
    test_cluster_run(&cluster, 200);
    uint64_t comparison = send_read(first, READ({.compare = "n00000", .value = "v"}));
    test_cluster_run(&cluster, 20);
    cr_assert_null(test_host_reply(first, comparison));
    struct replica *replica = ((struct host *)first->role)->by_shard[first->shard];
    cr_assert_eq(replica_transfer_leadership(replica, 0), NK_OK);
    test_cluster_run(&cluster, 5000);
    cr_expect_str_eq(result_of(first, deletion), "3: -1000");
    cr_expect_eq(test_host_err(first, drop), NK_NOT_LEADER);
    cr_expect_eq(test_host_err(first, comparison), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}
