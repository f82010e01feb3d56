/* Tests that dead records and pinned tables give up their space before puts fail. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/repair/data_hash.h"

#include "tests/unit/shardhost/test_host.h"
#include "tests/unit/shardhost/test_keyspace.h"

/* An eighth of the disk is reserved. */
#define DISK_BYTES                (16 * NK_MIB)
#define RESERVE_BYTES             (DISK_BYTES / 8)
#define VALUE_BYTES               (16 * NK_KIB)

#define KEYS_FOR_PERCENT(percent) (DISK_BYTES * (percent) / 100 / VALUE_BYTES)

#define OP(name)                  NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static struct test_host node;
static struct nk_prng prng;

static void setup(void)
{
    test_host_open(&node);
    node.fake.config.lsm.memtable_bytes = 128 * NK_KIB;
    node.fake.config.lsm.table_bytes = DISK_BYTES / 64;
    node.fake.config.raft.segment_bytes = 256 * NK_KIB;
    node.timeout_ms = 10000;
    sim_fs_limit_space(node.fake.fs, DISK_BYTES);
    test_host_restart_cold(&node);
    nk_prng_init(&prng, 1);
}

static void teardown(void)
{
    cr_expect_eq(sim_fs_space_faults(node.fake.fs), 0);
    test_host_close(&node);
}

TestSuite(shardhost_disk_space, .init = setup, .fini = teardown, .timeout = 120);

static struct replica *replica(void)
{
    return ((struct host *)node.role)->by_shard[node.shard];
}

/* Returns the name of a key, which is valid until the next call. */
static const char *name_of(uint64_t number)
{
    static char name[24];
    (void)snprintf(name, sizeof name, "k%05u", (unsigned)number);
    return name;
}

static enum nk_err await_result(uint64_t id)
{
    for (test_host_settle(&node); test_host_reply(&node, id) == NULL; test_host_settle(&node)) {
        fake_env_advance(&node.fake, 100);
    }
    return test_host_err(&node, id);
}

/* Writes an incompressible value, and waits for the result. */
static enum nk_err put_value(uint64_t number)
{
    static char value[VALUE_BYTES];
    for (size_t i = 0; i + 1 < sizeof value; i++) {
        value[i] = (char)nk_prng_between(&prng, 1, 255);
    }
    return await_result(test_host_send_put(&node, name_of(number), value));
}

static void load_keys(uint64_t count)
{
    for (uint64_t i = 0; i < count; i++) {
        cr_assert_eq(put_value(i), NK_OK, "key %u", (unsigned)i);
    }
}

static void compact_shard(void)
{
    lsm_request_flush(replica()->db);
    test_host_settle(&node);
    lsm_request_compaction(replica()->db);
    test_host_settle(&node);
    cr_assert_not(lsm_compaction_pending(replica()->db));
}

static bool has_been_full(void)
{
    return condition_is_active(&((struct host *)node.role)->disk.fullness);
}

Test(shardhost_disk_space, overwrites_never_fill_the_disk)
{
    load_keys(KEYS_FOR_PERCENT(70));
    for (uint64_t i = 0; i < KEYS_FOR_PERCENT(50); i++) {
        cr_assert_eq(put_value(nk_prng_below(&prng, KEYS_FOR_PERCENT(70))), NK_OK, "put %u",
                     (unsigned)i);
    }
    cr_expect_not(has_been_full());
}

/* The first rejection is final, so it must not be based on dead records. */
Test(shardhost_disk_space, live_data_fills_the_disk_up_to_the_reserve)
{
    uint64_t count = 0;
    enum nk_err err;
    while ((err = put_value(count)) == NK_OK && (err = put_value(count / 2)) == NK_OK) {
        count++;
    }
    cr_expect_eq(err, NK_NO_SPACE);
    cr_expect_geq(count, KEYS_FOR_PERCENT(78));
}

static void run_for(uint64_t span_ms)
{
    for (uint64_t i = 0; i < span_ms / 100; i++) {
        fake_env_advance(&node.fake, 100);
        test_host_settle(&node);
    }
}

static void write_keyspace(write_message *request)
{
    request->keyspace = test_host_key(&node, "default");
    uint64_t id = test_host_send_message(&node, OP(KEYSPACE_WRITE), &request->base);
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
}

/* Writes the revisions 2 to 4 of a small keyspace. */
static void write_history(void)
{
    for (size_t i = 0; i < 3; i++) {
        write_keyspace(test_write_txn(TEST_OPS({.put = "a", .value = "1"})));
    }
}

Test(shardhost_disk_space, other_data_does_not_shorten_the_history_of_a_small_keyspace)
{
    write_history();
    load_keys(KEYS_FOR_PERCENT(70));
    write_keyspace(test_write_number(KEYSPACE_COMMAND(COMPACT), 4));
    uint64_t entry_count = test_host_count_entries(&node);
    run_for(3 * KV_EARLY_COLLECTION_DELAY_MS);
    cr_assert(lsm_engine_is_filling_up(replica()->host->engine));
    cr_expect_eq(test_host_count_entries(&node), entry_count);
}

/* Lets another program take all but `free_bytes` of the free space. */
static void leave_free(uint64_t free_bytes)
{
    compact_shard();

    /* The host drops its log when it first lacks space. */
    for (size_t i = 0; i < 3; i++) {
        uint64_t limit_bytes = sim_fs_used_bytes(node.fake.fs) + free_bytes;
        sim_fs_limit_space(node.fake.fs, limit_bytes);
        sim_fs_set_foreign_bytes(node.fake.fs, DISK_BYTES - limit_bytes);
        run_for(6000);
    }
}

static enum nk_err touch_value(uint64_t number)
{
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, name_of(number));
    touch.ttl_ms = 3600000;
    return await_result(test_host_send_message(&node, OP(TOUCH), &touch.base));
}

/* After a recent compaction of history, only the lack of progress shows that the disk is full. */
Test(shardhost_disk_space, renewals_do_not_count_as_reclaimed_space)
{
    write_history();
    load_keys(KEYS_FOR_PERCENT(10));
    write_keyspace(test_write_number(KEYSPACE_COMMAND(COMPACT), 4));
    leave_free(RESERVE_BYTES * 3 / 4);
    cr_assert(disk_is_reclaiming(&replica()->host->disk));
    for (size_t i = 0; i < 7; i++) {
        cr_assert_eq(touch_value(0), NK_OK);
        lsm_request_flush(replica()->db);
        run_for(5000);
        compact_shard();
        run_for(5000);
    }
    cr_expect(has_been_full());
}

/* Compactions are held, as if the client were much faster than they are. */
Test(shardhost_disk_space, touches_leave_half_of_the_reserve_to_locks)
{
    node.fake.config.lsm.memtable_bytes = 512 * NK_KIB;
    test_host_restart_cold(&node);
    uint64_t count = KEYS_FOR_PERCENT(30);
    load_keys(count);
    cr_assert_eq(await_result(test_host_send_put_with_ttl(&node, name_of(count), 60000)), NK_OK);
    leave_free(RESERVE_BYTES * 3 / 4);
    lsm_hold_compactions(replica()->db, true);
    uint64_t touched = 0;
    while (touched < count && touch_value(touched) == NK_OK) {
        touched++;
    }
    cr_expect_geq(touched, RESERVE_BYTES / 8 / VALUE_BYTES);
    cr_expect_leq(touched, RESERVE_BYTES * 3 / 8 / VALUE_BYTES);

    /* After its renewal, the lock is no longer about to expire. */
    cr_expect_eq(touch_value(count), NK_OK);
    cr_expect_neq(touch_value(count), NK_OK);
    lsm_hold_compactions(replica()->db, false);
    run_for(10000);
    cr_expect_eq(touch_value(touched), NK_OK);
}

Test(shardhost_disk_space, a_long_lock_is_renewed_after_half_of_its_ttl)
{
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, "lock");
    touch.ttl_ms = 600000;
    cr_assert_eq(await_result(test_host_send_put_with_ttl(&node, "lock", touch.ttl_ms / 2)), NK_OK);
    leave_free(RESERVE_BYTES * 7 / 16);
    for (size_t i = 0; i < 2; i++) {
        uint64_t id = test_host_send_message(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH,
                                             &touch.base);
        cr_expect_eq(await_result(id), i == 0 ? NK_OK : NK_NO_SPACE);
    }
}

/* Creates a key that is to be renewed with `ttl_ms`, and of whose TTL half has elapsed. */
static Norikv__V1__Version create_lock(const char *name, uint64_t ttl_ms)
{
    /* The search for a response visits all sent frames. */
    fake_env_clear_sent(&node.fake);
    uint64_t id = test_host_send_put_with_ttl(&node, name, ttl_ms / 2);
    cr_assert_eq(await_result(id), NK_OK);
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = replica_applied(replica()).term;
    version.index = replica_applied(replica()).index;
    return version;
}

static enum nk_err renew_lock(const char *name, Norikv__V1__Version *version, uint64_t ttl_ms)
{
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, name);
    touch.ttl_ms = ttl_ms;
    touch.if_match = version;
    fake_env_clear_sent(&node.fake);
    return await_result(test_host_send_message(&node, OP(TOUCH), &touch.base));
}

Test(shardhost_disk_space, locks_of_any_ttl_are_renewed_in_the_last_quarter_of_the_reserve)
{
    static const uint64_t ttls_ms[] = {100000, 300000, 3600000, 86400000};
    Norikv__V1__Version versions[NK_COUNT_OF(ttls_ms)];
    for (size_t i = 0; i < NK_COUNT_OF(ttls_ms); i++) {
        versions[i] = create_lock(name_of(i), ttls_ms[i]);
    }
    leave_free(RESERVE_BYTES / 8);
    for (size_t i = 0; i < NK_COUNT_OF(ttls_ms); i++) {
        /* A client that touches every key does not know their versions. */
        if (i > 0) {
            cr_expect_eq(renew_lock(name_of(i), NULL, ttls_ms[i]), NK_NO_SPACE, "lock %zu", i);
        }
        cr_expect_eq(renew_lock(name_of(i), &versions[i], ttls_ms[i]), NK_OK, "lock %zu", i);
        cr_expect_eq(renew_lock(name_of(i), &versions[i], ttls_ms[i]), NK_NO_SPACE, "lock %zu", i);
    }
}

Test(shardhost_disk_space, renewals_do_not_fill_the_last_quarter_of_the_reserve)
{
    enum { TTL_MS = 86400000 };
    static Norikv__V1__Version versions[2000];
    for (size_t i = 0; i < NK_COUNT_OF(versions); i++) {
        versions[i] = create_lock(name_of(i), TTL_MS);
    }
    leave_free(RESERVE_BYTES * 3 / 16);
    lsm_hold_compactions(replica()->db, true);
    size_t count = 0;
    while (count < NK_COUNT_OF(versions) &&
           renew_lock(name_of(count), &versions[count], TTL_MS) == NK_OK) {
        count++;
    }
    cr_expect_geq(count, 100);
    cr_assert_lt(count, NK_COUNT_OF(versions));
    run_for(60000);
    cr_expect_geq(replica()->host->disk.free_bytes, RESERVE_BYTES / 16);
    cr_expect_eq(renew_lock(name_of(count), &versions[count], TTL_MS), NK_OK);
}

Test(shardhost_disk_space, a_client_that_renews_many_keys_does_not_end_a_long_lock)
{
    enum { TTL_MS = 86400000, LOCK_TTL_MS = 600000, RETRY_MS = 40000 };
    static Norikv__V1__Version versions[2400];
    for (size_t i = 0; i < NK_COUNT_OF(versions); i++) {
        versions[i] = create_lock(name_of(i), TTL_MS);
    }
    Norikv__V1__Version version = create_lock("long-lock", LOCK_TTL_MS);
    uint64_t last_attempt_ms = replica_time_ms(replica()) + LOCK_TTL_MS / 4;
    leave_free(RESERVE_BYTES * 3 / 16);
    lsm_hold_compactions(replica()->db, true);
    for (size_t count = 0;; run_for(RETRY_MS)) {
        cr_assert_lt(replica_time_ms(replica()), last_attempt_ms, "the lock was lost");
        while (renew_lock(name_of(count), &versions[count], TTL_MS) == NK_OK) {
            cr_assert_lt(++count, NK_COUNT_OF(versions));
        }
        if (renew_lock("long-lock", &version, LOCK_TTL_MS) == NK_OK) {
            break;
        }
    }
}

/* The free space holds one table, but not two. */
Test(shardhost_disk_space, deletes_free_space_when_little_of_the_reserve_is_left)
{
    uint64_t count = KEYS_FOR_PERCENT(50);
    load_keys(count);
    leave_free(node.fake.config.lsm.table_bytes * 3 / 2);
    for (uint64_t i = 0; i < count; i += 2) {
        cr_assert_eq(await_result(test_host_send_delete(&node, name_of(i))), NK_OK);
    }
    run_for(15000);
    cr_expect_eq(put_value(0), NK_OK);
}

static uint64_t pin_backup(void)
{
    uint64_t id;
    const struct lsm_checkpoint *tables;
    compact_shard();
    cr_assert_eq(snapshot_source_pin_backup(replica(), 1, 0, &id, &tables), NK_OK);
    return id;
}

Test(shardhost_disk_space, a_backup_keeps_obsolete_tables_that_fit)
{
    /* A host retains its log from the start until its first periodic check. */
    const struct disk_usage *usage = &((struct host *)node.role)->disk.usage;
    load_keys(KEYS_FOR_PERCENT(30));
    cr_expect_geq(usage->pinned_bytes, DISK_BYTES / 4);
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_eq(usage->pinned_bytes, 0);

    (void)pin_backup();
    compact_shard();
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_not_null(replica()->source.backup);
    cr_expect_geq(fake_env_metric(&node.fake, "shardhost_disk_pinned_bytes"), DISK_BYTES / 4);
}

/* The clock does not advance, so the checkpoint must yield without a periodic check. */
Test(shardhost_disk_space, a_backup_yields_before_its_tables_fill_the_disk)
{
    load_keys(KEYS_FOR_PERCENT(60));
    Norikv__Internal__V1__ReadCheckpointRequest request =
        NORIKV__INTERNAL__V1__READ_CHECKPOINT_REQUEST__INIT;
    request.checkpoint = pin_backup();
    compact_shard();
    cr_expect_not(has_been_full());
    cr_expect_eq(snapshot_source_read_backup(replica(), (struct caller){0}, &request), NK_NO_SPACE);
}

static size_t yield_count;

static void ignore_report(struct replica *, const uint64_t *)
{
}

static void count_yield(struct replica *)
{
    yield_count++;
}

Test(shardhost_disk_space, a_comparison_yields_before_its_tables_fill_the_disk)
{
    load_keys(KEYS_FOR_PERCENT(60));
    compact_shard();
    data_hash_begin(replica(), &(struct data_hash_request){.report = ignore_report,
                                                           .report_yield = count_yield});
    compact_shard();
    cr_expect_not(has_been_full());
    cr_expect_eq(yield_count, 1);
}
