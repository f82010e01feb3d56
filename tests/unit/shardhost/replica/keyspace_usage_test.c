/* Tests the counters that a shardhost keeps for keyspaces. */

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/usage.pb-c.h"
#include "services/shardhost/replica/keyspace_usage.h"
#include "tests/unit/shardhost/test_host.h"
#include "tests/unit/shardhost/test_keyspace.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

typedef Norikv__Internal__V1__UsageEntry usage_entry;

static struct test_host node;
static struct nk_arena arena;

static void open_host(void)
{
    test_host_open(&node);
    nk_arena_init(&arena, NK_KIB, 0);
}

static void close_host(void)
{
    test_host_close(&node);
    nk_arena_deinit(&arena);
}

TestSuite(shardhost_keyspace_usage, .init = open_host, .fini = close_host, .timeout = 60);

/* Sends one request of a keyspace, followed by more counters than this version knows. */
static enum nk_err send_update(uint64_t gateway, char *keyspace, uint64_t watches)
{
    uint64_t counters[1000] = {[1] = 1, [999] = 1};
    usage_entry entry = NORIKV__INTERNAL__V1__USAGE_ENTRY__INIT;
    entry.keyspace = keyspace;
    entry.counters = counters;
    entry.n_counters = NK_COUNT_OF(counters);
    entry.watches = watches;
    Norikv__Internal__V1__UsageUpdate update = NORIKV__INTERNAL__V1__USAGE_UPDATE__INIT;
    update.gateway = gateway;
    update.entries = (usage_entry *[]){&entry};
    update.n_entries = 1;
    uint64_t id = test_host_send_message(&node, OP(USAGE_UPDATE), &update.base);
    test_host_settle(&node);
    return test_host_err(&node, id);
}

/* Returns the only entry of a report, or NULL if it has none. */
static const usage_entry *fetch_entry(void)
{
    Norikv__Internal__V1__UsageRequest request = NORIKV__INTERNAL__V1__USAGE_REQUEST__INIT;
    uint64_t id = test_host_send_message(&node, OP(USAGE_REPORT), &request.base);
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
    const Norikv__Internal__V1__UsageReport *report =
        (const void *)nk_unpack(&norikv__internal__v1__usage_report__descriptor,
                                nk_bytes_of_binary(test_host_reply(&node, id)->response), &arena);
    cr_assert_leq(report->n_entries, 1);
    return report->n_entries > 0 ? report->entries[0] : NULL;
}

static void advance(uint64_t duration_us)
{
    node.fake.now_us += duration_us;
    test_host_tick(&node);
}

Test(shardhost_keyspace_usage, recent_counts_expire_and_totals_remain_for_a_day)
{
    cr_assert_eq(send_update(1, (char[]){"shop"}, 0), NK_OK);
    advance(KEYSPACE_USAGE_WINDOW_US);
    cr_assert_eq(send_update(1, (char[]){"shop"}, 0), NK_OK);
    const usage_entry *first = fetch_entry();
    cr_expect_eq(first->n_counters, 2);
    cr_expect_eq(first->recent[1], 2);
    advance(KEYSPACE_USAGE_WINDOW_US);
    cr_expect_eq(fetch_entry()->recent[1], 1);
    advance(KEYSPACE_USAGE_WINDOW_US);
    cr_expect_eq(fetch_entry()->n_recent, 0);
    cr_expect_eq(fetch_entry()->counters[1], 2);
    cr_expect_eq(fetch_entry()->epoch, first->epoch);

    advance(KEYSPACE_USAGE_IDLE_US);
    cr_expect_null(fetch_entry());
    cr_assert_eq(send_update(1, (char[]){"shop"}, 0), NK_OK);
    cr_expect_neq(fetch_entry()->epoch, first->epoch);
}

Test(shardhost_keyspace_usage, the_counters_of_an_earlier_instance_expire_separately)
{
    struct nk_bytes name = nk_bytes_of_string("shop");
    keyspace_usage_add_time(node.role, name, 2, 20);
    keyspace_usage_add_time(node.role, name, 3, 30);
    keyspace_usage_add_time(node.role, name, 4, 40);
    advance(KEYSPACE_USAGE_IDLE_US / 2);
    keyspace_usage_add_time(node.role, name, 3, 1);
    advance(KEYSPACE_USAGE_IDLE_US / 2);
    cr_expect_eq(fetch_entry()->instance, 3);
    cr_expect_eq(fetch_entry()->counters[0], 31);
}

Test(shardhost_keyspace_usage, watches_of_a_silent_gateway_expire)
{
    cr_assert_eq(send_update(1, (char[]){"shop"}, 5), NK_OK);
    cr_assert_eq(send_update(2, (char[]){"shop"}, 20), NK_OK);
    advance(KEYSPACE_USAGE_WINDOW_US / 2);
    cr_assert_eq(send_update(1, (char[]){"shop"}, 3), NK_OK);
    cr_expect_eq(fetch_entry()->watches, 23);
    advance(KEYSPACE_USAGE_WINDOW_US / 2);
    cr_expect_eq(fetch_entry()->watches, 3);
}

Test(shardhost_keyspace_usage, an_invalid_name_is_rejected)
{
    cr_expect_eq(send_update(1, (char[]){""}, 0), NK_INVALID);
    cr_expect_eq(send_update(1, (char[]){"a\"b"}, 0), NK_INVALID);
    cr_expect_null(fetch_entry());
}

static void write_keyspace(write_message *request)
{
    request->keyspace = test_host_key(&node, "shop");
    uint64_t id = test_host_send_message(&node, OP(KEYSPACE_WRITE), &request->base);
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
    advance(200 * NK_US_PER_MS);
    test_host_settle(&node);
}

Test(shardhost_keyspace_usage, time_is_counted_for_the_instance_of_the_request)
{
    write_message *put = test_write_txn(TEST_OPS({.put = "k", .value = "v"}));
    put->instance = 7;
    write_keyspace(put);
    cr_expect_eq(fetch_entry()->instance, 7);
}

static void write_as_instance(uint64_t instance, write_message *request)
{
    request->instance = instance;
    write_keyspace(request);
}

/* Creates a keyspace with the instance 7, and gives it three keys. */
static void create_keyspace(void)
{
    write_message *bind = test_write_number(KEYSPACE_COMMAND(BIND), 0);
    bind->new_instance = 7;
    write_keyspace(bind);
    keyspace_usage_forget(node.role, nk_bytes_of_binary(bind->keyspace));
    write_as_instance(
        7, test_write_txn(TEST_OPS({.put = "a", .value = "v"}, {.put = "b", .value = "v"},
                                   {.put = "c", .value = "v"})));
}

/* Lets the leader propose its own commands, none of which may open a second account. */
static void expect_only_the_instance_to_pay(uint64_t span_s)
{
    for (uint64_t i = 0; i < 4 * span_s; i++) {
        advance(250 * NK_US_PER_MS);
        test_host_settle(&node);
    }
    cr_expect_eq(fetch_entry()->instance, 7);
}

Test(shardhost_keyspace_usage, an_expiration_is_counted_for_its_instance)
{
    create_keyspace();
    write_as_instance(7, test_write_grant(1, 2));
    expect_only_the_instance_to_pay(5);
}

Test(shardhost_keyspace_usage, a_collection_is_counted_for_its_instance)
{
    create_keyspace();
    write_as_instance(7, test_write_txn(TEST_OPS({.remove = "a"})));
    write_as_instance(7, test_write_number(KEYSPACE_COMMAND(COMPACT), 3));
    expect_only_the_instance_to_pay(2 * KV_COLLECTION_DELAY_MS / NK_MS_PER_SEC);
}

Test(shardhost_keyspace_usage, the_steps_of_a_deletion_are_counted_for_its_instance)
{
    create_keyspace();
    write_message *deletion = test_write_txn(TEST_OPS({.remove = "a", .end = "d"}));
    deletion->keyspace = test_host_key(&node, "shop");
    deletion->instance = 7;
    deletion->step_keys = 1;
    uint64_t id = test_host_send_message(&node, OP(KEYSPACE_WRITE), &deletion->base);
    test_host_settle(&node);
    expect_only_the_instance_to_pay(2);
    cr_expect_eq(test_host_err(&node, id), NK_OK);
}

Test(shardhost_keyspace_usage, time_is_counted_until_the_keyspace_is_deleted)
{
    write_keyspace(test_write_txn(TEST_OPS({.put = "k", .value = "v"})));
    cr_expect_gt(fetch_entry()->counters[0], 0);
    write_message drop = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    drop.command_case = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_DROP;
    write_keyspace(&drop);
    advance(200 * NK_US_PER_MS);
    cr_expect_null(fetch_entry());
}
