/* Tests that the requests of one tenant do not delay or displace those of another. */

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/shardhost/engine/lsm/db.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/replica/scheduler.h"
#include "tests/unit/shardhost/test_host.h"
#include "tests/unit/shardhost/test_keyspace.h"

TestSuite(shardhost_scheduler, .timeout = 120);

#define OP(name)   NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_##name
#define WRITE(...) test_write_txn(TEST_OPS(__VA_ARGS__))
#define READ(...)  test_read_txn(TEST_OPS(__VA_ARGS__))

/* These functions send a request `count` times, and return the first of the consecutive IDs. */
static uint64_t send_writes(struct test_host *node, const char *keyspace, size_t count,
                            write_message *request)
{
    request->keyspace = test_host_key(node, keyspace);
    for (size_t i = 0; i < count; i++) {
        (void)test_host_send_message(node, OP(WRITE), &request->base);
    }
    return node->id_next - count;
}

static uint64_t send_reads(struct test_host *node, const char *keyspace, size_t count,
                           read_message *request)
{
    request->keyspace = test_host_key(node, keyspace);
    for (size_t i = 0; i < count; i++) {
        (void)test_host_send_message(node, OP(READ), &request->base);
    }
    return node->id_next - count;
}

static size_t count_replies(struct test_host *node, uint64_t first, size_t count, enum nk_err err)
{
    size_t found = 0;
    for (uint64_t id = first; id < first + count; id++) {
        found += test_host_reply(node, id) != NULL && test_host_err(node, id) == err;
    }
    return found;
}

static const response_message *response_of(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK, "%s", test_host_reply(node, id)->message);
    return test_keyspace_unpack(nk_bytes_of_binary(test_host_reply(node, id)->response));
}

/* Returns how many of `count` writes are proposed before any is applied. All of them must succeed
 * later. */
static size_t count_proposals(struct test_host *node, size_t count, write_message *request)
{
    /* These reads load the cache, so that no write waits for a prefetch. */
    (void)send_reads(node, "busy", 1, READ({.get = "a"}));
    (void)send_reads(node, "light", 1, READ({.get = "a"}));
    test_host_settle(node);

    uint64_t entry_count = test_host_count_entries(node);
    uint64_t first = send_writes(node, "busy", count, request);
    test_host_tick(node);
    size_t proposed = test_host_count_entries(node) - entry_count;

    (void)send_writes(node, "light", 1, WRITE({.put = "a", .value = "1"}));
    cr_expect_eq(test_host_count_entries(node), entry_count + proposed + 1);
    test_host_settle(node);
    cr_expect_eq(count_replies(node, first, count + 1, NK_OK), count + 1);
    return proposed;
}

/* Puts 2,000 keys, which are numbered from `first` on. */
static void put_keys(struct test_host *node, const char *keyspace, size_t first, int64_t lease)
{
    static struct test_op ops[2000];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){
            .put = test_keyspace_printf("k%zu", first + i), .value = "", .lease = lease};
    }
    uint64_t id = send_writes(node, keyspace, 1, test_write_txn(ops, NK_COUNT_OF(ops)));
    test_host_settle(node);
    cr_assert_eq(response_of(node, id)->error, KEYSPACE_ERROR(NONE));
}

/* Puts more keys than a query can count on the event loop. */
static void fill_keyspace(struct test_host *node, const char *keyspace, int64_t lease)
{
    put_keys(node, keyspace, 0, lease);
}

Test(shardhost_scheduler, light_tenants_overtake_a_backlog_on_the_event_loop)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.limits.time_slice_us = 10;
    fake_env_advance(&node.fake, 2000);
    test_host_settle(&node);
    uint64_t first = send_reads(&node, "busy", 100, READ({.get = "a"}));
    uint64_t light = send_reads(&node, "light", 1, READ({.get = "a"}));
    uint64_t native = test_host_send_get(&node, "first", "");
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, light), NK_OK);
    cr_expect_eq(test_host_err(&node, native), NK_OK);
    cr_expect_leq(count_replies(&node, first, 100, NK_OK), 20);
    for (size_t i = 0; i < 9; i++) {
        test_host_tick(&node);
    }
    cr_expect_eq(count_replies(&node, first, 100, NK_OK), 100);
    test_host_close(&node);
}

Test(shardhost_scheduler, busy_tenants_get_equal_shares_whatever_their_backlogs)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.limits.time_slice_us = 10;
    (void)send_reads(&node, "large", 500, READ({.get = "a"}));
    uint64_t first = send_reads(&node, "small", 50, READ({.get = "a"}));
    for (size_t i = 0; i < 7; i++) {
        test_host_tick(&node);
    }
    cr_expect_eq(count_replies(&node, first, 50, NK_OK), 35);
    test_host_close(&node);
}

Test(shardhost_scheduler, only_writes_of_a_bounded_cost_have_a_deep_pipeline)
{
    struct test_host node;
    test_host_open_leading(&node);
    cr_expect_eq(count_proposals(&node, 200, WRITE({.put = "a", .value = "1"})), 200);
    cr_expect_eq(count_proposals(&node, 20, WRITE({.remove = "b", .end = ""})), 2);
    cr_expect_eq(count_proposals(&node, 20, WRITE({.put = "a"})), 2);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_competing_writer_shortens_a_pipeline_of_large_entries)
{
    struct test_op ops[64];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){.remove = test_keyspace_printf("k%zu", i)};
    }
    write_message *large = test_write_txn(ops, NK_COUNT_OF(ops));
    struct test_host node;
    test_host_open_leading(&node);
    cr_expect_eq(count_proposals(&node, 40, large), 40);
    (void)send_writes(&node, "light", 20, large);
    test_host_settle(&node);
    cr_expect_leq(count_proposals(&node, 40, large), 32);
    cr_expect_eq(count_proposals(&node, 200, WRITE({.put = "a", .value = "1"})), 200);
    test_host_close(&node);
}

Test(shardhost_scheduler, competing_readers_leave_space_on_the_workers)
{
    struct test_host node;
    test_host_open_leading(&node);
    struct host *host = node.role;
    const struct request get = {.replica = host->by_shard[node.shard]};
    struct tenant *native = scheduler_tenant_of(&get);
    struct tenant *other = scheduler_tenant(host, nk_bytes_of_string("other"));
    tenant_begin_job(native, 200);
    cr_expect(scheduler_admits(&get, SCHEDULER_WORKER));
    tenant_begin_job(other, 20);
    cr_expect_not(scheduler_admits(&get, SCHEDULER_WORKER));
    tenant_end_job(other, 20, 1);
    fake_env_advance(&node.fake, 2000);
    test_host_settle(&node);
    cr_expect(scheduler_admits(&get, SCHEDULER_WORKER));
    tenant_end_job(native, 200, 1);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_revocation_counts_with_the_keys_of_its_lease)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_writes(&node, "busy", 1, test_write_grant(1, 100));
    write_message *revocation = test_write_number(KEYSPACE_COMMAND(REVOKE_LEASE), 1);
    cr_expect_eq(count_proposals(&node, 20, revocation), 20);
    (void)send_writes(&node, "busy", 1, test_write_grant(1, 100));
    fill_keyspace(&node, "busy", 1);
    cr_expect_eq(count_proposals(&node, 20, revocation), 2);
    test_host_close(&node);
}

Test(shardhost_scheduler, slow_entries_shorten_the_pipeline)
{
    struct test_host node;
    test_host_open_leading(&node);
    struct nk_bytes name = nk_bytes_of_binary(test_host_key(&node, "busy"));
    for (size_t i = 0; i < 100; i++) {
        tenant_charge_entry(scheduler_tenant(node.role, name), 20 * NK_US_PER_MS);
    }
    cr_expect_eq(count_proposals(&node, 200, WRITE({.put = "a", .value = "1"})), 3);
    cr_expect_eq(count_proposals(&node, 200, WRITE({.put = "a", .value = "1"})), 200);
    test_host_close(&node);
}

Test(shardhost_scheduler, long_reads_leave_a_slot_to_other_tenants)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.scan_bytes = 0;
    const char *names[] = {"first", "second", "light"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        fill_keyspace(&node, names[i], 0);
    }
    read_message *count = READ({.get = "k", .end = "", .limit = 1});
    uint64_t first = send_reads(&node, "first", 20, count);
    (void)send_reads(&node, "second", 20, count);
    uint64_t light = send_reads(&node, "light", 1, count);
    (void)fake_env_run_jobs(&node.fake);
    node.fake.config.limits.time_slice_us = 0;
    test_host_tick(&node);
    cr_expect_eq(count_replies(&node, first, 40, NK_OK), 3);
    cr_expect_eq(response_of(&node, light)->results[0]->page->count, 2000);
    node.fake.config.limits.time_slice_us = 10;
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, first, 40, NK_OK), 40);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_tenant_with_several_slots_gives_one_to_a_tenant_with_none)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.scan_bytes = 0;
    const char *names[] = {"first", "second", "third", "light"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        fill_keyspace(&node, names[i], 0);
    }

    /* A single range takes many slices to count these keys. */
    for (size_t i = 0; i < 3 * 20; i++) {
        put_keys(&node, names[i % 3], 2000 * (1 + i / 3), 0);
    }
    fake_env_advance(&node.fake, 10000);
    test_host_settle(&node);
    read_message *count = READ({.get = "k", .end = "", .limit = 1});
    uint64_t first = send_reads(&node, "first", 2, count);
    (void)send_reads(&node, "second", 1, count);
    (void)send_reads(&node, "third", 1, count);
    uint64_t light = send_reads(&node, "light", 1, count);
    (void)fake_env_run_jobs(&node.fake);
    test_host_tick(&node);
    cr_expect_eq(count_replies(&node, first, 2, NK_OK), 1);
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, first, 4, NK_OK), 4);
    cr_expect_eq(response_of(&node, light)->results[0]->page->count, 2000);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_long_transaction_returns_its_slot_between_ranges_if_others_wait)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.scan_bytes = 0;
    const char *names[] = {"a", "b", "c", "d", "light"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        fill_keyspace(&node, names[i], 0);
    }
    struct test_op ops[20];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){.get = "k", .end = "", .limit = 1};
    }
    fake_env_advance(&node.fake, 10000);
    test_host_settle(&node);
    uint64_t first = node.id_next;
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        (void)send_reads(&node, names[i], 1, test_read_txn(ops, NK_COUNT_OF(ops)));
    }
    test_host_settle(&node);
    cr_expect_eq(response_of(&node, first)->results[0]->page->count, 2000);
    cr_expect_null(response_of(&node, first)->results[19]->page);
    cr_expect_eq(response_of(&node, first + 4)->results[19]->page->count, 2000);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_long_transaction_returns_its_slot_to_a_native_scan)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.scan_bytes = 0;
    const char *names[] = {"a", "b", "c", "d"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        fill_keyspace(&node, names[i], 0);
    }
    struct test_op ops[20];
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        ops[i] = (struct test_op){.get = "k", .end = "", .limit = 1};
    }
    fake_env_advance(&node.fake, 10000);
    test_host_settle(&node);
    uint64_t first = node.id_next;
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        (void)send_reads(&node, names[i], 1, test_read_txn(ops, NK_COUNT_OF(ops)));
    }
    Norikv__Internal__V1__ShardScanRequest request = NORIKV__INTERNAL__V1__SHARD_SCAN_REQUEST__INIT;
    request.shards = &node.shard;
    request.n_shards = 1;
    request.items_max = 1;
    request.bytes_max = NK_KIB;
    uint64_t scan =
        test_host_send_message(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SCAN, &request.base);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, scan), NK_OK);
    cr_expect_null(response_of(&node, first)->results[19]->page);
    test_host_close(&node);
}

Test(shardhost_scheduler, native_writes_and_keyspaces_take_turns_when_their_shard_has_space)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)count_proposals(&node, 1, WRITE({.put = "a", .value = "1"}));
    struct replica *replica = ((struct host *)node.role)->by_shard[node.shard];
    raft_index applied = replica_applied(replica).index;

    replica->log.entry_bytes += REPLICA_ENTRY_BYTES_MAX;
    uint64_t first = send_writes(&node, "busy", 10, WRITE({.put = "a", .value = "1"}));
    (void)test_host_send_put(&node, "first", "2");
    replica->log.entry_bytes -= REPLICA_ENTRY_BYTES_MAX;
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, first, 11, NK_OK), 11);
    uint64_t get = test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    cr_expect_eq(test_host_get_response(&node, get)->version->index, applied + 2);
    test_host_close(&node);
}

static struct replica *replica_of(struct test_host *node)
{
    return ((struct host *)node->role)->by_shard[node->shard];
}

/* Every round of jobs takes `round_ms`, like a commit over a slow link. */
static void run_rounds(struct test_host *node, size_t count, uint64_t round_ms)
{
    for (size_t i = 0; i < count; i++) {
        test_host_tick(node);
        fake_env_advance(&node->fake, round_ms);
        (void)fake_env_run_jobs(&node->fake);
    }
    test_host_tick(node);
}

Test(shardhost_scheduler, slow_commits_shrink_the_window_and_small_writes_overtake_it)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    test_host_restart(&node);
    node.timeout_ms = 60000;
    (void)send_writes(&node, "busy", 1, WRITE({.put = "a", .value = "1"}));
    test_host_settle(&node);
    test_host_open_windows(&node);
    (void)send_writes(&node, "busy", 40, WRITE({.put = "a", .value = test_host_large_value()}));
    run_rounds(&node, 8, 500);
    cr_expect_lt(replica_of(&node)->log.entry_bytes, 2 * NK_MIB);
    cr_assert_geq(replica_of(&node)->log.entry_bytes, replica_of(&node)->log.window.bytes);

    uint64_t entry_count = test_host_count_entries(&node);
    (void)send_writes(&node, "light", 3, WRITE({.put = "a", .value = test_host_long_value()}));
    (void)send_writes(&node, "light", 1, WRITE({.put = "a", .value = test_host_large_value()}));
    run_rounds(&node, 0, 0);
    cr_expect_eq(test_host_count_entries(&node), entry_count + 3);
    test_host_close(&node);
}

Test(shardhost_scheduler, kept_values_count_toward_the_rate_of_their_tenant)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.timeout_ms = 60000;
    (void)count_proposals(&node, 1, WRITE({.put = "a", .value = test_host_large_value()}));

    /* This debt allows about one large value every 100 ms. */
    ((struct host *)node.role)->engine->debt_bytes += 8 * node.fake.config.lsm.memtable_bytes;
    uint64_t first = send_writes(&node, "busy", 20, WRITE({.put = "a"}));
    test_host_settle(&node);
    size_t done = count_replies(&node, first, 20, NK_OK);
    cr_expect_leq(done, 4);

    uint64_t light = send_writes(&node, "light", 5, WRITE({.put = "a", .value = "1"}));
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, light, 5, NK_OK), 5);
    cr_expect_eq(count_replies(&node, first, 20, NK_OK), done);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_waiting_write_overtakes_the_backpressure_of_followed_shards)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.timeout_ms = 60000;
    (void)count_proposals(&node, 1, WRITE({.put = "a", .value = "1"}));
    struct host *host = node.role;
    host->engine->debt_bytes += 8 * node.fake.config.lsm.memtable_bytes;
    (void)lsm_engine_debt_wait_us(host->engine, node.fake.now_us);
    lsm_engine_admit_write(host->engine, 100 * NK_MIB);
    uint64_t light = send_writes(&node, "light", 1, WRITE({.put = "a", .value = "1"}));
    test_host_settle(&node);
    cr_assert_null(test_host_reply(&node, light));

    struct replica follower = {.host = host};
    const struct kv_result applied = {.keyspace_name = nk_bytes_of_string("remote")};
    scheduler_observe_result(&follower, &applied, NK_MIB, 1);
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, light, 1, NK_OK), 1);
    test_host_close(&node);
}

Test(shardhost_scheduler, waiting_renewals_leave_memory_to_other_tenants)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_writes(&node, "busy", 1, test_write_grant(1, 1));
    test_host_settle(&node);

    /* The renewals wait for the expiration, whose entry the disk does not complete. */
    for (size_t i = 0; i < 30; i++) {
        fake_env_advance(&node.fake, 50);
        test_host_tick(&node);
    }
    node.fake.config.memory.pending_bytes = 16 * NK_KIB;
    uint64_t first =
        send_writes(&node, "busy", 2000, test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), 1));
    test_host_tick(&node);
    cr_expect_gt(count_replies(&node, first, 2000, NK_BUSY), 0);
    cr_expect_leq(((struct host *)node.role)->pending.bytes, 8 * NK_KIB);
    uint64_t light = send_reads(&node, "light", 1, READ({.get = "a"}));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, light), NK_OK);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_long_query_does_not_delay_the_renewals_of_its_tenant)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_writes(&node, "light", 1, test_write_grant(1, 100));
    test_host_settle(&node);
    node.fake.config.limits.time_slice_us = 10;
    (void)send_reads(&node, "busy", 100, READ({.get = "a"}));
    struct nk_bytes name = nk_bytes_of_binary(test_host_key(&node, "light"));
    tenant_charge(scheduler_tenant(node.role, name), 10 * NK_US_PER_SEC);
    uint64_t renewal =
        send_writes(&node, "light", 1, test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), 1));
    test_host_tick(&node);
    cr_expect_eq(count_replies(&node, renewal, 1, NK_OK), 1);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_full_host_rejects_only_the_tenants_that_hold_its_memory)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_reads(&node, "light", 1, READ({.get = "a"}));
    test_host_settle(&node);
    struct host *host = node.role;
    node.fake.config.limits.time_slice_us = 0;
    uint64_t busy =
        send_writes(&node, "busy", 20, WRITE({.put = "a", .value = test_host_long_value()}));
    node.fake.config.memory.pending_bytes = 4 * host->pending.bytes + 8 * NK_KIB;
    host->totals.entry_bytes += node.fake.config.memory.pending_bytes;
    uint64_t excess = send_reads(&node, "busy", 1, READ({.get = "a"}));
    uint64_t light = send_reads(&node, "light", 1, READ({.get = "a"}));
    host->totals.entry_bytes -= node.fake.config.memory.pending_bytes;
    node.fake.config.limits.time_slice_us = 10;
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, busy, 20, NK_OK), 20);
    cr_expect_eq(test_host_err(&node, excess), NK_BUSY);
    cr_expect_eq(test_host_err(&node, light), NK_OK);
    test_host_close(&node);
}

/* Each deletion takes several steps, because it visits the heads of the deleted keys. */
static uint64_t send_endless_deletions(struct test_host *node, size_t count)
{
    node->timeout_ms = 600000;
    fill_keyspace(node, "busy", 0);
    (void)send_writes(node, "busy", 1, WRITE({.remove = "k", .end = "l"}));
    test_host_settle(node);
    node->fake.config.limits.step_keys = 16;
    write_message *deletion = WRITE({.remove = "k", .end = "l"});
    deletion->step_keys = 16;
    return send_writes(node, "busy", count, deletion);
}

Test(shardhost_scheduler, an_expiration_precedes_the_deletions_of_its_keyspace)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_writes(&node, "busy", 1, test_write_grant(1, 2));
    (void)send_writes(&node, "busy", 1, WRITE({.put = "a", .value = "1", .lease = 1}));
    uint64_t first = send_endless_deletions(&node, 100);
    run_rounds(&node, 150, 20);
    uint64_t read = send_reads(&node, "busy", 1, READ({.get = "a"}));
    run_rounds(&node, 5, 20);
    cr_expect_eq(response_of(&node, read)->results[0]->page->count, 0);
    cr_expect_lt(count_replies(&node, first, 100, NK_OK), 100);
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, first, 100, NK_OK), 100);
    test_host_close(&node);
}

Test(shardhost_scheduler, an_expiration_keeps_its_place_while_level_0_is_full)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_writes(&node, "busy", 1, test_write_grant(1, 1));
    uint64_t first = send_endless_deletions(&node, 2);
    struct replica *replica = replica_of(&node);
    while (kv_deletion_count(replica->kv) == 0) {
        run_rounds(&node, 1, 0);
    }
    for (size_t i = 0; i < 30; i++) {
        fake_env_advance(&node.fake, 50);
        test_host_tick(&node);
    }

    /* Each step fills level 0 for a moment, including the last one. */
    struct lsm_options *options = &replica->host->engine->options;
    struct lsm_options saved = *options;
    while (test_host_reply(&node, first) == NULL) {
        options->l0_stop_files = 0;
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
        test_host_tick(&node);
        *options = saved;
        test_host_tick(&node);
    }
    while (kv_deletion_count(replica->kv) == 0) {
        run_rounds(&node, 1, 20);
    }
    const struct lease_keyspace *keyspace;
    struct nk_bytes name = nk_bytes_of_binary(test_host_key(&node, "busy"));
    cr_assert_eq(lease_table_find(replica, name, &keyspace), NK_OK);
    cr_expect_null(lease_table_find_lease(keyspace, 1));
    test_host_close(&node);
}

Test(shardhost_scheduler, a_compaction_precedes_the_deletions_of_its_keyspace)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.etcd.history_ms = 1000;
    uint64_t first = send_endless_deletions(&node, 100);
    run_rounds(&node, 150, 20);
    uint64_t read = send_reads(&node, "busy", 1, READ({.get = "a"}));
    run_rounds(&node, 5, 20);
    cr_expect_eq(response_of(&node, read)->compacted_revision, 3);
    cr_expect_lt(count_replies(&node, first, 100, NK_OK), 100);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_deletion_takes_turns_with_the_small_writes_of_another_tenant)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    test_host_restart(&node);
    (void)test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    uint64_t deletion = send_endless_deletions(&node, 1);

    /* The rate limit for this debt admits only a few small writes in each round. */
    ((struct host *)node.role)->engine->debt_bytes += 80 * NK_GIB;
    uint64_t first = node.id_next;
    for (size_t i = 0; i < 5000; i++) {
        (void)test_host_send_put(&node, "a", "1");
    }
    run_rounds(&node, 80, 20);
    cr_expect_not_null(test_host_reply(&node, first + 100));
    cr_expect_null(test_host_reply(&node, first + 4999));
    cr_expect_not_null(test_host_reply(&node, deletion));
    test_host_close(&node);
}

Test(shardhost_scheduler, reads_that_wait_for_a_slow_entry_leave_memory_to_other_tenants)
{
    struct test_host node;
    test_host_open_leading(&node);
    fill_keyspace(&node, "busy", 0);
    node.fake.config.memory.pending_bytes = 400 * NK_KIB;

    /* The deletion is committed, but the shard is paused until a worker has planned it. */
    (void)send_writes(&node, "busy", 1, WRITE({.remove = "k", .end = ""}));
    const struct replica *replica = ((struct host *)node.role)->by_shard[node.shard];
    for (size_t i = 0; i < 10 && !replica->apply.fetching; i++) {
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
    }
    cr_assert(replica->apply.fetching);

    read_message *read = READ({.compare = "a", .value = test_host_long_value()});
    uint64_t busy = send_reads(&node, "busy", 200, read);
    uint64_t light = send_reads(&node, "light", 1, read);
    uint64_t native = test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, busy, 20, NK_OK), 20);
    cr_expect_eq(test_host_err(&node, light), NK_OK);
    cr_expect_eq(test_host_err(&node, native), NK_OK);
    test_host_close(&node);
}

Test(shardhost_scheduler, full_queues_reject_only_the_largest_tenant)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.pending_bytes = 400 * NK_KIB;
    node.fake.config.limits.time_slice_us = 0;
    write_message *write = WRITE({.put = "a", .value = test_host_long_value()});
    uint64_t busy = send_writes(&node, "busy", 100, write);
    uint64_t light = send_writes(&node, "light", 5, write);
    node.fake.config.limits.time_slice_us = 10;
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, light, 5, NK_OK), 5);
    cr_expect_eq(count_replies(&node, busy, 20, NK_OK), 20);
    cr_expect_eq(count_replies(&node, busy + 20, 80, NK_BUSY), 80);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_tenant_rejections_total"), 80);
    test_host_close(&node);
}

Test(shardhost_scheduler, a_waiting_write_is_rejected_before_its_deadline_or_canceled)
{
    struct test_host node;
    test_host_open_leading(&node);
    uint64_t first = send_writes(&node, "busy", 4, WRITE({.remove = "a", .end = ""}));
    uint64_t canceled = first + 2;
    test_host_cancel(&node, &canceled, 1);
    fake_env_advance(&node.fake, 750);
    test_host_tick(&node);
    test_host_settle(&node);
    cr_expect_eq(count_replies(&node, first, 2, NK_OK), 2);
    cr_expect_null(test_host_reply(&node, canceled));
    cr_expect_eq(test_host_err(&node, first + 3), NK_BUSY);
    test_host_close(&node);
}

Test(shardhost_scheduler, values_above_the_quota_are_not_logged)
{
    struct test_host node;
    test_host_open_leading(&node);
    write_message *write = WRITE({.put = "a", .value = test_host_long_value()});
    write->quota_bytes = 1;
    (void)send_writes(&node, "busy", 1, write);
    test_host_settle(&node);
    uint64_t id = send_writes(&node, "busy", 1, write);
    cr_expect_lt(((struct host *)node.role)->totals.entry_bytes, 1000);
    test_host_settle(&node);
    cr_expect_eq(response_of(&node, id)->error, KEYSPACE_ERROR(NO_SPACE));

    write = WRITE({.compare = "a", .value = "1"}, {.guard = 1, .put = "a", .value = "2"},
                  {.guard = -1, .remove = "a"});
    write->quota_bytes = 1;
    id = send_writes(&node, "busy", 1, write);
    test_host_settle(&node);
    cr_expect_str_eq(test_keyspace_format(response_of(&node, id)), "3: -1");
    test_host_close(&node);
}
